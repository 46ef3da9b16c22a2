"""Findings about rewards that fall or no longer rise. Pure."""

import math
from collections.abc import Iterator
from statistics import fmean, stdev

from p2prl.evaluation import ranking
from p2prl.evaluation.details import TOTAL, set_column
from p2prl.evaluation.diagnosis.advice import before, checked_first, finding, go_on, lower_rate, share_of_rate
from p2prl.evaluation.diagnosis.facts import RunFacts
from p2prl.evaluation.diagnosis.trends import Fall, score_fall, training_change, training_fall
from p2prl.evaluation.paired import difference, pooled_difference
from p2prl.evaluation.ranking import CLEAR_ERRORS, sign_of
from p2prl.runtime.text import quote
from p2prl.step_records import FUNCTION_REWARD
from p2prl.telemetry.report import Finding, ScoreChange

LARGE_SHARE = 0.2
SMALL_GAIN = 0.02
PLATEAU_ERRORS = 2.5


def _recoveries(run: RunFacts) -> Iterator[Finding]:
    if run.recoveries:
        told = ", and ".join(
            f"version {each.step} went back to the weights of version {each.restored_step}" for each in run.recoveries
        )
        message = f"the run has recovered from a collapse by itself: {told}. Each recovery halves the learning rate"
        yield finding("recovered", run.recoveries[0].step, message, "see how it has gone on with {}", "p2prl report")


def _best(run: RunFacts) -> tuple[str, str]:
    """Return a sentence about the best version, and the option that chooses it."""
    ranked = ranking.measurements(run.recipe, run.scores)
    peak = ranking.best_trained(ranked.values())
    assert peak is not None, "one of two scores is a trained version's"
    text = f"The best trained one is version {peak.step}, with {peak.reward:.3g}"
    if 0 in ranked and ranked[0].reward > peak.reward:
        return f"{text}, but the base model has {ranked[0].reward:.3g}", "--version 0"
    return text, "--best"


def _held_out_fall(run: RunFacts) -> Iterator[Finding]:
    name = run.recipe.eval.best_by
    sign = sign_of(run.recipe, name)
    doubt = run.doubt(name)
    if doubt.comparing or (fall := score_fall(run.scores, name, sign)) is None:
        return
    best, option = _best(run)
    signed = fall._replace(before=sign * fall.before, after=sign * fall.after)
    message = (
        f"the model {'may have' if doubt else 'has'} become worse: the {ranking.score_name(run.recipe)} fell {signed}"
    )
    training = training_change(run.steps, fall.peak_step)
    if math.isinf(training.error):  # Soon after a recovery, only the undone steps show why the score falls.
        training = training_change(run.undone_steps, fall.peak_step)
    if training.change > CLEAR_ERRORS * training.error:
        message += f", while the training reward rose by {training.change:.2g}"
        fix = (
            "save that with {}. The model overfits its training rows, or exploits their reward. The founder can go back "
            f"with rows that are more like the test set: `p2prl recipe continue {option} --data FILE`"
        )
        command = f"p2prl export best-model {option}"
    else:
        fix = f"save that with `p2prl export DIR {option}`. The founder can go back to it at a lower rate with {{}}"
        command = go_on(run, lower_rate(run, fall.first_step), start=option)
    yield finding("score_collapsed", fall.first_step, f"{message}. {best}", checked_first(doubt, fix), command)


def became_worse(run: RunFacts, change: ScoreChange) -> Finding:
    """Explain a report's verdict. A running node tests for a fall again and again, so its own findings need a larger one."""
    first = max(run.recipe.start.step, run.recipe.warm_start_step)
    option = _best(run)[1] if len(run.scores) > 1 else f"--version {first}"
    return finding(
        "score_fell",
        first + 1,
        f"the model has probably become worse: the {change.measure} went from {change.before:.3g} to {change.after:.3g}",
        "if it stays there, the founder can go back at a lower rate with {}",
        go_on(run, share_of_rate(run, 1 / 2), start=option),
    )


def _training_collapse(run: RunFacts) -> Iterator[Finding]:
    low, high = run.reward_range

    def is_large(fall: Fall) -> bool:
        has_lost_most = fall.size > max(0.75 * (fall.before - low), 0.05 * (high - low))
        return has_lost_most or fall.size > LARGE_SHARE * (high - low)

    steps = [step for step in run.steps if step.number >= run.history.judged_from]
    doubt = run.training_doubt(TOTAL)
    if doubt.comparing or (fall := training_fall(steps, "reward", is_large)) is None:
        return
    earlier = [score for step, score in run.scores.items() if step < fall.first_step]
    later = [score for step, score in run.scores.items() if step >= fall.first_step]
    if earlier and later and pooled_difference(later[-1:], earlier[-4:]).change > -fall.size / 4:
        return  # The model is as good as it was, so the prompts or the rewards have become harder.
    settings = [lower_rate(run, fall.first_step), *([] if run.recipe.eval.prompts else ["eval.prompts=32"])]
    fix = (
        "unless the reward code fails or the tasks have become harder, the founder can go back at a lower rate with {}"
    )
    yield finding(
        "reward_collapsed",
        fall.first_step,
        f"the training reward has collapsed since step {fall.first_step}: it fell {fall}",
        checked_first(doubt, fix),
        go_on(run, *settings, start="--best" if len(earlier) > 1 else before(run, fall.first_step)),
    )


def _function_fall(run: RunFacts, name: str, weight: float) -> Fall | None:
    sign = sign_of(run.recipe, name)

    def is_large(fall: Fall) -> bool:
        if not weight and not 0 <= fall.before <= 1:  # It is only plotted, and may be a length or a count.
            return False
        if sign * fall.before > 0:
            return fall.size > LARGE_SHARE * abs(fall.before)
        low, high = run.reward_range  # A small penalty is a fair price for a better answer.
        return abs(weight) * fall.size > LARGE_SHARE * (high - low)

    if len(run.scores) < 2:
        return training_fall(run.steps, FUNCTION_REWARD + name, is_large, sign)
    fall = score_fall(run.scores, name, sign)
    return fall if fall and is_large(fall) else None


def _traded_functions(run: RunFacts) -> Iterator[Finding]:
    """Find the reward functions that the model gives up for others."""
    weights = dict(zip(run.recipe.reward.functions, run.recipe.reward.all_weights, strict=True))
    is_held_out = len(run.scores) > 1
    traded: dict[str, Fall] = {}
    texts = []
    # A founder who gives the deciding function more weight than another has chosen between them.
    least = abs(weights.get(run.recipe.eval.best_by, 0.0))
    for name, weight in list(weights.items()) if len(weights) > 1 else ():
        doubt = run.doubt(name) if is_held_out else run.training_doubt(name)
        if abs(weight) < least or doubt.comparing or (fall := _function_fall(run, name, weight)) is None:
            continue
        if is_held_out:
            total = difference(run.scores[max(run.scores)], run.scores[fall.peak_step])
        else:
            total = training_change(run.steps, fall.peak_step)
        loss = abs(weight) * fall.size
        if total.change > -loss / 2:
            traded[name] = fall
            verb = "fell" if weight >= 0 else "got worse"
            texts.append(f"{name} {verb} {fall}, while the total reward changed by {total.change:+.2g}")
            # With this weight, the trade costs three times what the other functions have gained.
            weights[name] = sign_of(run.recipe, name) * max(2 * abs(weight), 3 * (total.change + loss) / fall.size)
    if not traded:
        return
    name, fall = next(iter(traded.items()))
    first = max(run.recipe.start.step, run.recipe.warm_start_step) if fall.peak_step else 0
    start = "--best" if is_held_out and fall.peak_step else f"--version {first}"
    listed = ",".join(f"{weight:.3g}" for weight in weights.values())
    prompts = "held-out" if is_held_out else "training"
    yield finding(
        "function_fell",
        fall.first_step,
        f"the model gives up one reward for another: on {prompts} prompts, {', and '.join(texts)}",
        "if that function matters, the founder can go back and give it more weight with {}",
        go_on(run, f"eval.best_by={run.recipe.eval.best_by or name}", f"reward.weights=[{listed}]", start=start),
    )


def _fallen_sets(run: RunFacts) -> Iterator[Finding]:
    own = {step: score for step, score in run.scores.items() if step in run.history.scores}
    sets = enumerate(run.recipe.eval.sets)
    falls = {each.title: fall for index, each in sets if (fall := score_fall(own, set_column(index)))}
    if falls:
        first = min(fall.first_step for fall in falls.values())
        yield finding(
            "set_fell",
            first,
            ", and ".join(f"the held-out reward on {quote(title)} fell {fall}" for title, fall in falls.items()),
            "the model forgets that task. The founder can add it to the recipe's environment.mix, and go on with {}",
            "p2prl recipe continue EDITED.toml",
        )


def _may_have_gained(run: RunFacts, since: int) -> bool:
    """Slow gains hide in noise, so the held-out and the training rewards together must rule one out."""
    scores = {step: score for step, score in run.scores.items() if step >= since}
    listed = list(scores.values())
    third = len(listed) // 3
    name = run.recipe.eval.best_by
    change, error, is_paired = pooled_difference(listed[-third:], listed[:third], name)
    if not is_paired:
        error = stdev(each.reward for each in ranking.measurements(run.recipe, scores).values()) * math.sqrt(2 / third)
    training = training_change(run.steps, since, FUNCTION_REWARD + name if name else "reward")
    weights = [1 / max(each, 1e-9) ** 2 for each in (error, training.error)]
    gain = sign_of(run.recipe, name) * fmean([change, training.change], weights)
    low, high = run.reward_range
    return gain + PLATEAU_ERRORS / math.sqrt(sum(weights)) > SMALL_GAIN * (high - low)


def _plateau(run: RunFacts) -> Iterator[Finding]:
    since = ranking.plateau_since(list(ranking.measurements(run.recipe, run.scores).values()))
    if (
        since is None
        or run.doubt(run.recipe.eval.best_by).comparing
        or _may_have_gained(run, (min(run.scores) + since) // 2)
    ):
        return
    best, option = _best(run)
    yield finding(
        "score_plateau",
        since,
        f"the run is on a plateau: the {ranking.score_name(run.recipe)} has not clearly risen since version {since}. {best}",
        "save that with {}. The founder can end the run, or change its tasks or settings with `p2prl recipe continue`; "
        "more eval.prompts show smaller gains",
        f"p2prl export best-model {option}",
    )


def _incomplete(run: RunFacts) -> Iterator[Finding]:
    newest = max(run.history.scores, default=None)
    if newest is not None and newest not in run.history.reliable():
        message = (
            f"{run.history.scores[newest].unscored:.0%} of the held-out completions of version {newest} got no reward, so "
            "it can't become the best version"
        )
        yield finding("eval_incomplete", newest, message, "the founder can see why with {}", "p2prl eval RECIPE")


CHECKS = (_traded_functions, _held_out_fall, _training_collapse, _fallen_sets, _recoveries, _plateau, _incomplete)
