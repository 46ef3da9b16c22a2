"""Findings about batches that teach little or nothing. Pure."""

from collections.abc import Iterator
from itertools import pairwise, takewhile
from statistics import fmean

from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.diagnosis.advice import (
    WITH_DEMONSTRATIONS,
    finding,
    go_on,
    more_entropy,
    more_room,
    share_of_rate,
)
from p2prl.evaluation.diagnosis.completions import CUT, MIN_GROUPS
from p2prl.evaluation.diagnosis.facts import TREND_STEPS, RunFacts, Step
from p2prl.evaluation.diagnosis.trends import first_above, mean, training_change
from p2prl.step_records import (
    FUNCTION_REWARD,
    OVERSIZED_GROUPS,
    REWARD_HIGH,
    REWARD_LOW,
    REWARD_OUTLIERS,
    VARYING_FUNCTIONS,
)
from p2prl.telemetry.report import Finding

OVERSIZED = "groups_skipped"
CLIPPED_STEPS = 4
OUTLIER_STEPS = 20
# Rewards that are all equal are a standstill after this time or this many groups, and sooner at a run's start.
STANDSTILL_S = 3600.0
START_S = 600.0
STANDSTILL_GROUPS = 512
START_GROUPS = 64
CLEARLY_SOLVED = 0.9
COLLAPSED_SHARE = 0.2
LOW_ENTROPY = 0.2  # A model with more nats a token still explores, however many it began with.
MOST = 0.75
TIES_FIX = "under a ranking, they may be all right or all wrong. Read some with {}, and take harder or easier tasks"


def equal_share(step: Step) -> float:
    return step.get("equal_reward_groups") / step.num_groups


def is_mostly_cut(run: RunFacts) -> bool:
    recent = run.steps[-CLIPPED_STEPS:]
    return mean(recent, CUT) > MOST and run.recipe.sampling.max_new_tokens > 1 and not _is_solved(run)


def _is_solved(run: RunFacts) -> bool:
    low, high = run.reward_range
    return mean(run.steps[-TREND_STEPS:], "reward") >= low + CLEARLY_SOLVED * (high - low)


def still_learns(run: RunFacts) -> bool:
    change = training_change(run.steps, (3 * run.steps[0].number + run.last_step) // 4)
    return change.change > 2 * change.error


def _standstill(run: RunFacts) -> Iterator[Finding]:
    equal = list(takewhile(lambda step: equal_share(step) >= 1, reversed(run.steps)))
    if not equal:
        return
    last = equal[0]
    first = equal[-1]
    num_groups = (last.number - first.number + 1) * mean(equal, "groups")
    is_from_start = len(equal) == len(run.steps)
    patience_s, max_groups = (START_S, START_GROUPS) if is_from_start else (STANDSTILL_S, STANDSTILL_GROUPS)
    has_lasted = last.get("at") - first.get("at") >= patience_s and num_groups >= MIN_GROUPS
    if not (has_lasted or num_groups >= max_groups or (is_from_start and run.is_finished)):
        return
    message = "nothing is learned: all completions of a prompt get the same reward"
    fix = "take easier tasks with {}, or larger groups, or a model that sometimes solves them"
    command = "p2prl recipe continue --data FILE"
    has_earned_nothing = is_from_start and not any(step.get("reward") for step in equal)
    if is_mostly_cut(run):
        fix = "most of them are cut off: the founder can give them more room with {}, or set sampling.stop"
        if has_earned_nothing:
            fix += f". If a right answer would fit, teach the model solved examples with `{WITH_DEMONSTRATIONS}`"
        command = more_room(run)
    elif run.training_doubt(TOTAL).comparing:
        fix = TIES_FIX
        command = "p2prl answers"
    elif has_earned_nothing:
        message = f"nothing is learned: in {num_groups:.0f} groups, every completion has had a reward of 0"
        fix = (
            "read some with {}, to check that the reward would recognise a right answer. If it would, teach the model "
            f"{'more' if run.recipe.warm_start.hash else 'a few dozen'} solved examples with `{WITH_DEMONSTRATIONS}`. "
            "Easier tasks, a stronger model or a reward for partial success help too"
        )
        command = "p2prl answers"
    elif last.get("solved_groups") > last.num_groups / 2:
        fix = "the tasks are solved: take harder ones with {}, or stop here"
        if (reward := last.get("reward")) < CLEARLY_SOLVED or run.recipe.has_reward_code:
            fix = f"the reward is {reward:.2f}. If no completion can earn more, {fix}; if one can, take easier tasks"
    yield finding("standstill", first.number, message, fix, command)


def _entropy(run: RunFacts) -> Iterator[Finding]:
    steps = [step for step in run.steps if step.get("entropy") > 0]  # A step without a gradient measures none.
    if len(steps) < TREND_STEPS or (entropy := mean(steps[-TREND_STEPS:], "entropy")) >= LOW_ENTROPY:
        return
    highest = max(
        mean(steps[:4], "entropy"), *(mean(steps[first : first + 16], "entropy") for first in range(0, len(steps), 16))
    )
    may_be_solved = _is_solved(run) or run.training_doubt(TOTAL).comparing
    if entropy < COLLAPSED_SHARE * highest and not may_be_solved and not still_learns(run):
        yield finding(
            "entropy_collapsed",
            first_above(steps, lambda step: -step.get("entropy"), -COLLAPSED_SHARE * highest),
            f"the model hardly tries anything new: its entropy has fallen from {highest:.2g} to {entropy:.2g}, and the "
            f"training reward stays at {mean(steps[-TREND_STEPS:], 'reward'):.2g}",
            "if completions can earn more, the founder can let it explore with {}",
            go_on(run, *more_entropy(run)),
        )


def _little_signal(run: RunFacts) -> Iterator[Finding]:
    if len(run.steps) < TREND_STEPS or (share := fmean(map(equal_share, run.steps[-TREND_STEPS:]))) <= MOST:
        return
    if is_mostly_cut(run) or still_learns(run):
        return
    if run.training_doubt(TOTAL).comparing:
        fix = TIES_FIX
        command = "p2prl answers"
    elif _is_solved(run):
        fix = "most tasks are solved, so the founder can stop here, or take harder ones with {}"
        command = "p2prl recipe continue --data FILE"
    else:
        fix = (
            "the founder can let the model explore with {}, teach it with --demonstrations, or take easier tasks or a "
            "larger sampling.group_size"
        )
        command = go_on(run, *more_entropy(run))
    message = f"{share:.0%} of the groups teach nothing, because all their completions get the same reward"
    yield finding("little_signal", first_above(run.steps, equal_share, MOST), message, fix, command)


def _clipping(run: RunFacts) -> Iterator[Finding]:
    clipped = list(takewhile(lambda step: step.get("clip_fraction") > 0.5, reversed(run.steps)))
    if len(clipped) >= CLIPPED_STEPS:
        yield finding(
            "mostly_clipped",
            clipped[-1].number,
            f"{mean(clipped, 'clip_fraction'):.0%} of each batch is clipped and teaches nothing, because the model has "
            "changed too much since its rollouts were generated",
            "the founder can look up the causes of staleness in the status, or lower the rate with {}",
            go_on(run, share_of_rate(run, 1 / 2)),
        )


def _outlier(run: RunFacts) -> Iterator[Finding]:
    for step in [step for step in run.steps[-OUTLIER_STEPS:] if step.get(REWARD_OUTLIERS) > 0][-1:]:
        usual = f"{step.get(REWARD_LOW):.3g} to {step.get(REWARD_HIGH):.3g}"
        yield finding(
            "reward_outlier",
            step.number,
            f"a reward in step {step.number} lay far outside the usual range of {usual}, and was clipped",
            "if that is not intended, the founder can find it with {} or `p2prl answers --worst`",
            "p2prl answers --best",
        )


def _flat_functions(run: RunFacts) -> Iterator[Finding]:
    reward = run.recipe.reward
    steps = [step for step in run.steps if VARYING_FUNCTIONS in step.metrics]

    def is_flat(number: int, name: str) -> bool:
        if any(int(step.get(VARYING_FUNCTIONS)) & (1 << number) for step in steps):
            return False
        # It may have been learned between two steps of a long run's sample.
        change = training_change(steps, name=FUNCTION_REWARD + name)
        return len(steps) <= TREND_STEPS or abs(change.change) <= 4 * change.error

    flat = [
        name
        for number, name in enumerate(reward.functions)
        if (reward.all_weights[number] or name == run.recipe.eval.best_by) and is_flat(number, name)
    ]
    if flat and (num_groups := sum(step.num_groups for step in steps)) >= MIN_GROUPS:
        yield finding(
            "flat_reward_function",
            steps[0].number,
            f"nothing is learned from {', '.join(flat)}, which never varied between the completions of a prompt in "
            f"{num_groups:.0f} groups",
            "that is fine if the model always earns it. If not, the founder can see why with {}",
            "p2prl answers",
        )


def _oversized(run: RunFacts) -> Iterator[Finding]:
    """Each version repeats the count, but stored versions may lack it, so only its rises are summed."""
    counts = [0.0, *(max(0.0, step.get(OVERSIZED_GROUPS)) for step in run.steps)]
    rises = {
        step.number: after - before
        for step, (before, after) in zip(run.steps, pairwise(counts), strict=True)
        if after > before
    }
    if rises and (run.is_finished or run.last_step - max(rises) < TREND_STEPS):
        yield finding(
            OVERSIZED,
            min(rises),
            f"the leader has skipped {sum(rises.values()):,.0f} of the longest groups, which did not fit into its memory, so "
            "the model has learned nothing from those",
            "the leader's log names their prompts. Let a machine with more memory lead, leave those prompts out, or shorten "
            "the completions with {}",
            go_on(run, f"sampling.max_new_tokens={max(1, run.recipe.sampling.max_new_tokens // 2)}"),
        )


CHECKS = (_standstill, _entropy, _little_signal, _clipping, _outlier, _flat_functions, _oversized)
