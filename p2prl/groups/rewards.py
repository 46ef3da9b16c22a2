"""Attach the rewards of a recipe's custom reward code to groups, and normalise them for a training step. Pure.

Such rewards have any scale, while the step-size rules (`min_spread`, `solved`, `kl_base`) assume 0 to 1. So
each step has a range, which the trainer maps to [0, 1]: the lowest and highest reward so far, decayed towards those of
recent steps. Training is then invariant to scaling or shifting all rewards.

A reward far outside the range is an outlier. It is clipped and leaves the range alone, which would otherwise shrink all
advantages for hundreds of steps. Where several groups have such rewards, the range follows them by a few widths a step.
On a hard task, small terms set the range, and a rare right answer lies far outside it too. So a reward of an
ordinary size is never an outlier.

Once a task is solved, rewards differ only by small terms such as a length penalty, and the range would close on those. With
`learner.steady` it stops at a minimum width, which is half of the widest range that the run has kept up.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

from msgspec.structs import replace

from p2prl.environments.display import ScoredTrajectory
from p2prl.founder_code.totals import detail
from p2prl.learning_signal import EqualRewards, mean_length_of
from p2prl.records import Group, Rewards, StepInput
from p2prl.step_records import FUNCTION_REWARD, REWARD_HIGH, REWARD_LOW, REWARD_OUTLIERS, REWARD_REACH, UNIT_RANGE

FORGETTING = 0.01  # how far a bound moves towards the step's own lowest or highest reward
PROVISIONAL = "reward_range_provisional"  # a metric: the range rests on a single reward, so the next step starts anew
MIN_WIDTH = "reward_min_width"  # a metric: the range shrinks no further
MIN_WIDTH_SHARE = 0.5  # above 1 / (1 + REWARD_REACH), so that no reward of the widest range becomes an outlier
MIN_WIDTH_GROWTH = 1.05  # a step; slow, so that a few steps with wild rewards don't widen the range for good
MAX_ORDINARY = 10.0  # the size of a function's value, before its weight
MAX_PRIZE = 100.0  # the same for a function that gives either one value or nothing
Range = tuple[float, float]


def fits(rewards: Rewards, num_completions: int, num_functions: int) -> bool:
    """Whether a record has the shape of its group and recipe."""
    lengths = {len(rewards.totals), len(rewards.values), len(rewards.errors)}
    return lengths == {num_completions} and all(len(row) == num_functions for row in rewards.values)


def with_rewards(group: Group, rewards: Rewards, functions: Sequence[str]) -> Group:
    """Return the group with the leader's rewards in place of its worker's zeros."""
    rows = zip(group.trajectories, rewards.totals, rewards.values, rewards.errors, strict=True)
    trajectories = tuple(
        ScoredTrajectory(
            completion=trajectory.completion,
            reward=total,
            detail=detail(functions, values, error),
            by_function=dict(zip(functions, values, strict=True)),
        )
        for trajectory, total, values, error in rows
    )
    return replace(group, trajectories=trajectories)


def range_in(metrics: Mapping[str, float]) -> Range | None:
    """Return the range that a version's published metrics state; None if it is missing or invalid."""
    low = metrics.get(REWARD_LOW, math.nan)
    high = metrics.get(REWARD_HIGH, math.nan)
    return (low, high) if -1e18 <= low <= high <= 1e18 else None


def range_to_continue(metrics: Mapping[str, float]) -> Range | None:
    """Return the range that the step after a version starts from."""
    return None if metrics.get(PROVISIONAL) else range_in(metrics)


def range_metrics(before: Mapping[str, float], groups: Sequence[Group], *, is_steady: bool) -> dict[str, float]:
    """Return the metrics that state the range of a step with these groups, from the metrics of its parent."""
    range_before = range_to_continue(before)
    min_width = _next_min_width(before.get(MIN_WIDTH, 0.0), groups) if is_steady else 0.0
    low, high = next_range(range_before, groups, min_width)
    believed = [low, high, *_ordinary_rewards(groups)]
    low = min(believed)
    high = max(believed)
    metrics = {REWARD_LOW: low, REWARD_HIGH: high, PROVISIONAL: float(is_provisional(range_before, groups))}
    return metrics | ({MIN_WIDTH: min_width} if is_steady else {})


def _ordinary_rewards(groups: Sequence[Group]) -> list[float]:
    """Return the rewards for which every function gave a value that a founder may well have meant."""
    scored = [each for group in groups for each in group.trajectories if isinstance(each, ScoredTrajectory)]
    earned = {(name, value) for each in scored for name, value in each.by_function.items() if value}
    num_values = Counter(name for name, _ in earned)
    wild = {
        (name, value) for name, value in earned if abs(value) > (MAX_PRIZE if num_values[name] == 1 else MAX_ORDINARY)
    }
    return [each.reward for each in scored if wild.isdisjoint(each.by_function.items())]


def _next_min_width(before: float, groups: Sequence[Group]) -> float:
    low, high = _confirmed_range(groups)
    wanted = MIN_WIDTH_SHARE * max(0.0, high - low)
    return max(before, min(wanted, MIN_WIDTH_GROWTH * before)) if 0 < before <= 1e18 else wanted


def next_range(before: Range | None, groups: Sequence[Group], min_width: float = 0.0) -> Range:
    """Return the range of a step with these groups. It has no width while all rewards have been equal."""
    rewards = [reward for group in groups for reward in _rewards(group)]
    if is_provisional(before, groups):
        return min(rewards), max(rewards)
    confirmed = _confirmed_range(groups)
    if before is None or before[0] == before[1]:
        before = confirmed
    floor, ceiling = _reach(before)
    usual = [reward for reward in rewards if floor <= reward <= ceiling]
    usual += [max(floor, min(bound, ceiling)) for bound in confirmed]
    low = min(usual)
    high = max(usual)
    share = FORGETTING if before[1] - before[0] > min_width else 0.0
    return min(low, before[0] + share * (low - before[0])), max(high, before[1] + share * (high - before[1]))


def is_provisional(before: Range | None, groups: Sequence[Group]) -> bool:
    """Whether too few rewards have differed so far to tell an outlier from a rare success."""
    low, high = _confirmed_range(groups)
    return (before is None or before[0] == before[1]) and low >= high


def _confirmed_range(groups: Sequence[Group]) -> Range:
    """Return the lowest and the highest reward that two groups reach, or two completions if there is only one group."""
    parts = list(map(_rewards, groups)) if len(groups) > 1 else [[reward] for reward in _rewards(groups[0])]
    return max(heapq.nsmallest(2, map(min, parts))), min(heapq.nlargest(2, map(max, parts)))


def _reach(reward_range: Range) -> Range:
    """Return the bounds beyond which a reward is an outlier."""
    low, high = reward_range
    return low - REWARD_REACH * (high - low), high + REWARD_REACH * (high - low)


def _rewards(group: Group) -> list[float]:
    return [trajectory.reward for trajectory in group.trajectories]


def nonzero_range(reward_range: Range | None) -> Range:
    """Return a range with a width, which the trainer can divide by."""
    low, high = reward_range or UNIT_RANGE
    return (low, high) if high > low else (low, low + max(1.0, abs(low)))


def normalised(group: Group, reward_range: Range) -> Group:
    """Return the group with its rewards mapped to [0, 1]."""
    scaled = (replace(each, reward=share_of(each.reward, reward_range)) for each in group.trajectories)
    return replace(group, trajectories=tuple(scaled))


def share_of(reward: float, reward_range: Range) -> float:
    """Return a reward's place in the range, from 0 to 1."""
    low, high = reward_range
    return max(0.0, min((reward - low) / (high - low), 1.0))


def mean_share(groups: Iterable[Group], reward_range: Range) -> float:
    return fmean(share_of(reward, reward_range) for group in groups for reward in _rewards(group))


def gives_gradient(group: Group, step: StepInput, equal_rewards: EqualRewards) -> bool:
    reward = share_of(group.trajectories[0].reward, step.reward_range)
    return group.has_advantage or equal_rewards.give_gradient(reward, mean_length_of(group), step.mean_reward or 0.0)


def step_metrics(groups: Iterable[Group], reward_range: Range) -> dict[str, float]:
    """Return a step's range, its mean reward before normalisation, and the mean of each function."""
    trajectories = [trajectory for group in groups for trajectory in group.trajectories]
    by_function: dict[str, list[float]] = {}
    for trajectory in trajectories:
        for name, value in trajectory.by_function.items() if isinstance(trajectory, ScoredTrajectory) else ():
            if value is not None:
                by_function.setdefault(FUNCTION_REWARD + name, []).append(value)
    floor, ceiling = _reach(reward_range)
    return {name: fmean(values) for name, values in by_function.items()} | {
        "reward_mean": fmean(trajectory.reward for trajectory in trajectories),
        REWARD_OUTLIERS: float(sum(not floor <= trajectory.reward <= ceiling for trajectory in trajectories)),
        REWARD_LOW: reward_range[0],
        REWARD_HIGH: reward_range[1],
    }
