"""Findings about episodes with tools or an agent. Pure.

A model learns to avoid whatever is punished, and the symptom then disappears. So these checks read the early steps too.
"""

from collections.abc import Iterator, Sequence

from p2prl.evaluation.diagnosis.advice import before, finding, go_on
from p2prl.evaluation.diagnosis.facts import RunFacts, Step
from p2prl.evaluation.diagnosis.trends import Fall, ends, first_above, mean, training_change, training_fall
from p2prl.founder_code import endings
from p2prl.founder_code.endings import AGENT_FAILURES, CALLS, LIMIT_EARNS, LONGER_EARNS, TURNS
from p2prl.recipe.sections import MAX_TURNS
from p2prl.telemetry.report import Finding

EPISODE_STEPS = 3
CRASH_STEPS = 16  # Crashes often depend on the row, so their share needs many groups.
REGULAR_CALLS = 0.3  # of an episode
FEW_CALLS = 0.25
CLEAR_ORDER = 0.5
MIN_ORDERED_STEPS = 3
_ROOM = (endings.MAX_TURNS, endings.MAX_GIVEN_TOKENS)


def _episodes(run: RunFacts) -> Iterator[Finding]:
    steps = [step for step in run.steps if TURNS in step.metrics]
    if not steps:
        return
    means = {name: mean(steps[-EPISODE_STEPS:], name) for name in steps[-1].metrics}
    means[AGENT_FAILURES] = mean(steps[-CRASH_STEPS:], AGENT_FAILURES)
    problems = endings.find_problems(means, run.failed_call)
    causes = [*_limit_pays_defeat(run, steps), *_tools_given_up(run, steps, has_stopped=endings.NO_CALLS in problems)]
    if endings.AGENT_FAILS not in problems:
        causes += _failures_avoided(steps)
    yield from causes
    for code, (message, fix) in problems.items():
        first = first_above(steps, lambda step, code=code: code in endings.find_problems(step.metrics), 0.5)
        yield Finding(code=code, message=message, first_step=first, fix=fix, command="p2prl answers")


def _limit_pays_defeat(run: RunFacts, steps: Sequence[Step]) -> Iterator[Finding]:
    """Where going on is rewarded until a limit punishes it, the best policy is to lose just before that limit."""
    at_limit = [step for step in steps if LIMIT_EARNS in step.metrics]
    ordered = [step for step in at_limit if LONGER_EARNS in step.metrics]
    if len(ordered) < MIN_ORDERED_STEPS:
        return
    if mean(ordered, LONGER_EARNS) < CLEAR_ORDER or mean(at_limit, LIMIT_EARNS) > -CLEAR_ORDER:
        return
    limit = max(_ROOM, key=lambda limit: mean(at_limit, endings.LIMITS[limit][0]))
    if (share := mean(ends(at_limit)[0], endings.LIMITS[limit][0])) < endings.NOTABLE_SHARE:
        return
    room = run.recipe.environment
    more = min(MAX_TURNS, 2 * room.max_turns) if limit == endings.MAX_TURNS else 2 * room.max_given_tokens
    first, last = (mean(each, TURNS) for each in ends(steps))
    yield finding(
        "limit_pays_defeat",
        at_limit[0].number,
        f"ending early pays: longer episodes earn more, but those that reach {limit} earn less. At first {share:.0%} "
        f"reached it, and episodes have gone from {first:.1f} to {last:.1f} turns",
        "the founder can go back with more room, which should hold a whole episode: {}",
        go_on(run, f"{limit}={more}", start=before(run, at_limit[0].number)),
    )


def _tools_given_up(run: RunFacts, steps: Sequence[Step], *, has_stopped: bool) -> Iterator[Finding]:
    """An agent that reads calls from the text has only its turns to show. Fewer of those are fine if they earn more."""
    if any(CALLS in step.metrics for step in steps):
        fall = training_fall(steps, CALLS, lambda fall: _is_given_up(fall.before, fall.after))
        peak = max(steps, key=lambda step: step.get(CALLS))
        if fall is None and has_stopped and peak.get(CALLS) >= REGULAR_CALLS:
            fall = Fall(peak.number - 1, peak.number + 1, peak.get(CALLS), 0.0, 0.0)
        measure = "calls"
    else:
        fall = training_fall(steps, TURNS, lambda fall: _is_given_up(fall.before - 1, fall.after - 1))
        change, error, *_ = training_change(steps)
        fall = None if change > 2 * error else fall
        measure = "turns"
    if fall is None:
        return
    yield finding(
        "tools_given_up",
        fall.first_step,
        f"the model has given up its tools: an episode had {fall.before:.2f} {measure} at version {fall.peak_step}, and "
        f"now has {fall.after:.2f}",
        "episodes without a call have earned as much or more. If the tools are needed, the founder can let the reward "
        "pay more for an answer after a call, check that calls don't fail or meet a limit, and go back with {}",
        go_on(run, start=f"EDITED.toml --trust-code {before(run, fall.peak_step)}"),
    )


def _is_given_up(earlier: float, now: float) -> bool:
    return earlier >= REGULAR_CALLS and now <= FEW_CALLS * min(1.0, earlier)


def _failures_avoided(steps: Sequence[Step]) -> Iterator[Finding]:
    share = mean(ends(steps)[0][:CRASH_STEPS], AGENT_FAILURES)
    if share < endings.NOTABLE_SHARE:
        return
    if fall := training_fall(steps, TURNS, lambda fall: fall.size >= REGULAR_CALLS):
        message, fix = endings.find_problems({AGENT_FAILURES: share})[endings.AGENT_FAILS]
        message = (
            f"at first, {message}. The model now avoids that, with {fall.after:.1f} turns in place of {fall.before:.1f}"
        )
        yield Finding(
            code=endings.AGENT_FAILS, message=message, first_step=steps[0].number, fix=fix, command="p2prl answers"
        )


CHECKS = (_episodes,)
