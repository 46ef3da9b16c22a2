"""Reports on a run from its home, whether its node runs or not. It blocks, so it is not for the event loop."""

import dataclasses
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from p2prl.environments.display import TrainedSample
from p2prl.errors import StoreError
from p2prl.evaluation import ranking
from p2prl.evaluation.details import TOTAL, set_column
from p2prl.evaluation.diagnosis import ABOUT_THE_MODEL, diagnose, trends
from p2prl.evaluation.diagnosis.advice import WITH_DEMONSTRATIONS
from p2prl.evaluation.diagnosis.facts import FactReader, RunFacts
from p2prl.evaluation.diagnosis.rewards import became_worse
from p2prl.evaluation.paired import Difference, difference, mean_of
from p2prl.evaluation.reward_code import assumed_absolute
from p2prl.groups.eval_samples import Evaluated, paired_groups, read_evaluated
from p2prl.node.storage.stored_versions import StoredVersions
from p2prl.runtime.program import as_typed
from p2prl.telemetry.report import Example, Finding, LabelRow, Report, SampleCompletion, ScoreChange, WarmStartResult

NUM_EXAMPLES = 3
DETECTABLE_ERRORS = 2.8  # A true change of this size passes two standard errors four times in five.
NOTHING_EARNED = (
    "No completion has earned a reward so far, so nothing is learned. Check with `p2prl answers` that the reward would "
    f"recognise a right answer. If it would, teach the model solved examples with `{WITH_DEMONSTRATIONS}`."
)
_VERDICTS = {
    "improved": "The score has improved",
    "worse": "The score has become worse",
    "unclear": "The score has not clearly changed",
}


def findings_of(versions: StoredVersions, step: int | None = None) -> tuple[Finding, ...]:
    """Return what a node says when this step is its newest. Raises StoreError."""
    return _typed_findings(versions, diagnose(_facts(versions, versions.head.step if step is None else step)))


def _typed_findings(versions: StoredVersions, findings: Iterable[Finding]) -> tuple[Finding, ...]:
    return tuple(
        replace(each, fix=_typed(versions, each.fix), command=_typed(versions, each.command)) for each in findings
    )


def _typed(versions: StoredVersions, text: str) -> str:
    return as_typed(text, versions.home.options, versions.recipe.run_id)


def _facts(versions: StoredVersions, last: int) -> RunFacts:
    stages = [stage._replace(last=min(last, stage.last)) for stage in versions.run_curves.stages]
    run = [(stage.recipe, stage.history()) for stage in stages]
    reader = FactReader(versions.recipe, versions.curve_table, assumed_absolute(versions.recipe, versions.home))
    is_finished = versions.is_finished and last == versions.head.step
    return reader.read(last, run[0][1], ranking.comparable(run), is_finished=is_finished)


def make_report(versions: StoredVersions) -> Report:
    """Raises StoreError."""
    report = _report(versions)
    return replace(
        report,
        summary=_typed(versions, report.summary),
        best_warnings=tuple(_typed(versions, each) for each in report.best_warnings),
        findings=_typed_findings(versions, report.findings),
    )


def _report(versions: StoredVersions) -> Report:
    recipe = versions.recipe
    facts = _facts(versions, versions.head.step)
    run = facts.without_undone()
    learning = run.after_warm_start()
    report = Report(
        name=recipe.name,
        id=recipe.run_id,
        step=versions.head.step,
        is_finished=versions.is_finished,
        measure=ranking.score_name(recipe),
        findings=tuple(diagnose(facts)),
        labels=_labels(learning),
        examples=examples_of(_sample_pairs(versions, learning if len(learning.scores) > 1 else run)),
    )
    if recipe.awaits_warm_start(versions.head.step):
        return replace(report, summary=f"Version {recipe.warm_start_step}, the warm start, is not trained yet.")
    with suppress(StoreError):  # No version here has a score.
        step, score = versions.best()
        report = replace(report, best_step=step, best_score=score, best_warnings=tuple(versions.best_warnings()))
    report = _with_verdict(replace(report, warm_start=_warm_start(run)), learning)
    if report.warm_start is None:
        return report
    return replace(report, summary=f"{_warm_start_text(report.warm_start)}\n{report.summary}")


def _warm_start(run: RunFacts) -> WarmStartResult | None:
    step = run.recipe.warm_start_step
    if not 0 < step <= run.last_step:
        return None
    around = {each: run.scores[each] for each in (step - 1, step) if each in run.scores}
    following = [each for each in run.steps if step < each.number <= step + trends.STEP_WINDOWS[0]]
    num_equal = sum(each.get("equal_reward_groups") for each in following)
    return WarmStartResult(
        step=step,
        change=_held_out_changes(dataclasses.replace(run, scores=around))[0] if len(around) == 2 else None,
        varying=1 - num_equal / sum(each.num_groups for each in following) if following else None,
    )


def _warm_start_text(result: WarmStartResult) -> str:
    text = f"Version {result.step} is a warm start on demonstrations"
    if change := result.change:
        text += f", which took the {change.measure} from {change.before:.3f} to {change.after:.3f}"
    if result.varying is not None:
        text += f". The rewards of {result.varying:.0%} of its groups varied"
    return f"{text}."


def _with_verdict(report: Report, run: RunFacts) -> Report:
    steps = [step for step in run.steps if "reward" in step.metrics]
    if steps and not any(each.code == "standstill" for each in report.findings) and _has_earned_nothing(run):
        return replace(report, summary=NOTHING_EARNED)
    sign = 1
    if len(run.scores) > 1:
        changes = _held_out_changes(run)
        sign = ranking.sign_of(run.recipe, run.recipe.eval.best_by)
        doubt = run.doubt(run.recipe.eval.best_by)
        span = f"from version {min(run.scores)} to version {max(run.scores)}, on sampled completions"
    elif len(steps) >= trends.STEP_WINDOWS[0]:
        first, last = (trends.mean(end, "reward") for end in trends.ends(steps))
        changes = [_change("training reward", first, last, trends.training_change(steps))]
        doubt = run.training_doubt(TOTAL)
        span = "on training prompts, and no two versions have held-out scores"
        if run.recipe.warm_start_step and run.recipe.warm_start_step in run.scores:
            span = "on training prompts since the warm start, after which no version has a held-out score"
    else:
        return replace(report, summary="It is too early to say whether the run improves.")
    if doubt:
        return replace(
            report, summary=f"The scores can't say whether the run improves: {doubt}.", changes=tuple(changes)
        )
    main = changes[0]
    gain = sign * (main.after - main.before)
    is_clear = main.standard_error is not None and abs(gain) > ranking.CLEAR_ERRORS * main.standard_error
    verdict = "unclear" if not is_clear else "improved" if gain > 0 else "worse"
    summary = f"{_VERDICTS[verdict]} {span}."
    if len(run.scores) > 1 and max(run.scores) < report.step:
        summary += f" Version {report.step}, the newest, has no held-out score."
    if main.detectable:
        summary += f" A change of about {main.detectable:.2g} can be detected."
    if verdict != "worse" and any(each.code in ABOUT_THE_MODEL for each in report.findings):
        summary += " But something is wrong with the model, as the findings say."
    if verdict == "worse" and not any(each.code in ABOUT_THE_MODEL for each in report.findings):
        report = replace(report, findings=(became_worse(run, main), *report.findings))
    return replace(report, verdict=verdict, summary=summary, changes=tuple(changes))


def _has_earned_nothing(run: RunFacts) -> bool:
    """A finding would say so only after many groups, but a founder may stop and ask much sooner."""
    is_flat = all(not step.get("reward") and step.get("equal_reward_groups") >= step.num_groups for step in run.steps)
    return is_flat and not any(score.reward for score in run.scores.values()) and not run.only_compares


def _held_out_changes(run: RunFacts) -> list[ScoreChange]:
    recipe = run.recipe
    names = {TOTAL: "held-out reward"} | {name: name for name in recipe.reward.functions}
    if min(run.scores) in run.history.scores:  # An earlier recipe may have had other sets.
        names |= {set_column(index): each.title for index, each in enumerate(recipe.eval.sets)}
    first, *_, last = run.scores.values()
    changes = []
    for column in sorted(names, key=lambda column: column != recipe.eval.best_by):
        before = mean_of(first, column)
        after = mean_of(last, column)
        if before is not None and after is not None:
            changes.append(_change(names[column], before, after, difference(last, first, column)))
    return changes


def _change(measure: str, before: float, after: float, found: Difference) -> ScoreChange:
    error = found.error if math.isfinite(found.error) else None
    return ScoreChange(
        measure=measure,
        before=before,
        after=after,
        standard_error=error,
        detectable=DETECTABLE_ERRORS * error if error else None,
        is_paired=found.is_paired,
    )


def _labels(run: RunFacts) -> tuple[LabelRow, ...]:
    if run.only_compares:
        return ()
    scored = [score.details.answers.labels for score in run.scores.values()] or [()]
    before = {each.label: each.right for each in scored[0]} if len(scored) > 1 else {}
    return tuple(
        LabelRow(
            label=each.label,
            num_prompts=each.num_prompts,
            before=before.get(each.label),
            after=each.right,
            given=each.given,
        )
        for each in scored[-1]
    )


def evaluated_near(versions: StoredVersions, step: int) -> Evaluated | None:
    """Return the kept held-out completions that are nearest to a step, under any recipe of the run."""
    found = []
    for stage in versions.run_curves.stages:
        kept = read_evaluated(versions.home.of(stage.table.swarm).evaluated, min(step, stage.last))
        found += [kept] if kept and kept.version.step <= stage.last else []
    return min(found, key=lambda kept: abs(kept.version.step - step), default=None)


def _sample_pairs(versions: StoredVersions, run: RunFacts) -> Sequence[TrainedSample]:
    first, last = (evaluated_near(versions, end(run.scores, default=0)) for end in (min, max))
    return paired_groups(versions.recipe, first, last)


def examples_of(groups: Sequence[TrainedSample]) -> tuple[Example, ...]:
    """Take the prompts whose reward has changed most in either direction, from the result of `paired_groups`."""
    pairs = zip(groups[::2], groups[1::2], strict=True)
    ranked = sorted(pairs, key=lambda pair: -abs(pair[1].reward_mean - pair[0].reward_mean))
    return tuple(filter(None, (_example(old, new) for old, new in ranked)))[:NUM_EXAMPLES]


def _example(old: TrainedSample, new: TrainedSample) -> Example | None:
    """Compare the typical completions, or else the worst or the best ones. Equal texts would show nothing."""
    for before, after in zip(_typical_worst_best(old), _typical_worst_best(new), strict=True):
        if before.text != after.text:
            return Example(prompt=new.shown.prompt, before=before, after=after)
    return None


def _typical_worst_best(group: TrainedSample) -> Iterator[SampleCompletion]:
    answers = group.shown.answers
    ranked = sorted(answers, key=lambda each: each.reward)
    for completion in (min(answers, key=lambda each: abs(each.reward - group.reward_mean)), ranked[0], ranked[-1]):
        text = completion.readable_text or "\n".join(turn.text for turn in completion.turns)
        yield SampleCompletion(step=group.step, text=text, reward=completion.reward)
