"""Word the warnings about a version that somebody exports, or continues a run from."""

from p2prl.evaluation import levels, ranking
from p2prl.evaluation.conditions import reward_step
from p2prl.evaluation.curves.curve_table import Source
from p2prl.founder_code.consent import reads_trainer_state
from p2prl.node.storage.stored_ranking import StoredRanking
from p2prl.step_records import Recoveries


def best_warnings(versions: StoredRanking) -> list[str]:
    """Return the reasons why another version than that of `versions.best` may be better."""
    best_step, best = versions.best()
    scores, here = versions.ranked()
    first = scores[0]
    if doubt := versions.doubt(here):
        fix, command = levels.remedy(versions.recipe, versions.reward_levels(), doubt)
        advice = fix.replace("{}", f"`{command}`")
        return [f"version {best_step} has the highest score, but may not be the best: {doubt}. To find that, {advice}"]
    warnings = []
    if first.step in {0, versions.base.step} and first.reward >= best and not 0 < first.step == best_step:
        name = f"version {first.step}, where this recipe starts" if first.step else "the base model"
        warnings.append(
            f"no trained version here is better than {name}, which has {first.reward:.3f}: export that with "
            f"--version {first.step}"
        )
    peak = ranking.best_trained(scores)
    catch_up = "Let the founder's node run beside a member that was online then"
    waiting = versions.unconfirmed_best()
    if waiting is not None and waiting.reward > best:
        step = waiting.version.step
        warnings.append(
            f"version {step} scored {waiting.reward:.3f}, but no peer has confirmed that it is still part of the run "
            "since an absence or damage to its record. "
            f"{catch_up}, or export that with --version {step}"
        )
    elif peak is not None and peak.reward > best:
        remedy = catch_up if peak.step > versions.base.step else "A learner may have them"
        warnings.append(f"version {peak.step} scored {peak.reward:.3f}, but its weights are not here. {remedy}")
    elif versions.curve_table.get(best_step).source == Source.UNSURE:
        warnings.append(
            f"no peer has confirmed that version {best_step} is part of the run and has that score, since an absence "
            f"or damage to its record. {catch_up}. If this node has trained alone, ignore this"
        )
    elif _may_have_missed_better(versions, best):
        warnings.append(
            f"this node has not verified all scores from its absence, so a better version may exist. {catch_up}"
        )
    if first.step < versions.base.step and _has_schedule_moved(versions):
        warnings.append(
            "the reward code reads trainer_state, and the run's end has moved, so earlier scores may not be "
            f"comparable. To check: p2prl eval RECIPE --version N --against {best_step}"
        )
    kept = (each.kept_best() for each in versions.origins[1:])
    left_out = [each.version.step for each in kept if each and each.version.step < first.step]
    if step := max(here.intersection(left_out), default=0):
        warnings.append(
            f"version {step} was the best of an earlier recipe, whose scores are not comparable. To compare it: "
            f"p2prl eval RECIPE --version N --against {step}"
        )
    return warnings


def worse_than_best(versions: StoredRanking, step: int) -> str:
    """Return the sentence of `clearly_better` with its remedy, or ""."""
    best, why = clearly_better(versions, step) or (0, "")
    return why and f"{why}. Export {'the best with --best' if best else 'the base model with --version 0'}"


def clearly_better(versions: StoredRanking, step: int) -> tuple[int, str] | None:
    """Return a version here whose score is clearly above the last one up to `step`, and a sentence that says so."""
    scores, here = versions.ranked()
    last = next((score for score in reversed(scores) if score.step <= step), None)
    better = [score for score in scores if last and score.step in here and ranking.is_clearly_worse(last, score)]
    best = ranking.best_trained(better) or ranking.highest(better)
    if last is None or best is None or versions.doubt(here):
        return None
    if Recoveries.of(versions.curve_table.get(step).record.metrics, step).last_step > last.step:
        return None  # That score belongs to weights which a recovery has replaced since.
    which = "" if last.step == step else f", the last one evaluated before {step},"
    return best.step, (
        f"version {last.step}{which} is clearly worse than version {best.step}: its {ranking.score_name(versions.recipe)} "
        f"is {last.reward:.3f}, against {best.reward:.3f}"
    )


def _may_have_missed_better(versions: StoredRanking, best: float) -> bool:
    reported = versions.curve_table.highest(versions.score_history().judged_from, versions.head.step, Source.REPORTED)
    return any((row.rank or 0.0) > best for row in reported if row.step) or bool(versions.run_curves.gaps())


def _has_schedule_moved(versions: StoredRanking) -> bool:
    has_moved = len({reward_step(each.recipe) for each in versions.origins}) > 1
    return has_moved and reads_trainer_state(versions.recipe, versions.home)
