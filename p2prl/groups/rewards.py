"""Attach the rewards of a recipe's custom reward code to groups, and normalise them for a training step. Pure.

Such rewards have any scale, while the step-size rules (`min_spread`, `solved`, `kl_base`, difficulty) assume 0 to 1. So
each step has a range, which the trainer maps to [0, 1]: the lowest and highest reward so far, decayed towards those of
recent steps so that an outlier is forgotten. Training is then invariant to scaling or shifting all rewards.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

from msgspec.structs import replace

from p2prl.environments.display import ScoredTrajectory
from p2prl.environments.rewards.totals import detail
from p2prl.records import Group, Rewards
from p2prl.step_records import FUNCTION_REWARD, REWARD_HIGH, REWARD_LOW, UNIT_RANGE

FORGETTING = 0.01  # how far a bound moves towards the step's own lowest or highest reward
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


def next_range(before: Range | None, groups: Iterable[Group]) -> Range:
    """Return the range of a step with these groups. It has no width while all rewards have been equal."""
    rewards = [trajectory.reward for group in groups for trajectory in group.trajectories]
    low = min(rewards)
    high = max(rewards)
    if before is None:
        return low, high
    return min(low, before[0] + FORGETTING * (low - before[0])), max(high, before[1] + FORGETTING * (high - before[1]))


def nonzero_range(reward_range: Range | None) -> Range:
    """Return a range with a width, which the trainer can divide by."""
    low, high = reward_range or UNIT_RANGE
    return (low, high) if high > low else (low, low + max(1.0, abs(low)))


def normalised(group: Group, reward_range: Range) -> Group:
    """Return the group with rewards as the objective sees them."""
    if reward_range == UNIT_RANGE:
        return group
    low, high = reward_range
    scaled = (replace(trajectory, reward=(trajectory.reward - low) / (high - low)) for trajectory in group.trajectories)
    return replace(group, trajectories=tuple(scaled))


def step_metrics(groups: Iterable[Group], reward_range: Range) -> dict[str, float]:
    """Return a step's range, its mean reward before normalisation, and the mean of each function."""
    trajectories = [trajectory for group in groups for trajectory in group.trajectories]
    by_function: dict[str, list[float]] = {}
    for trajectory in trajectories:
        for name, value in trajectory.by_function.items() if isinstance(trajectory, ScoredTrajectory) else ():
            if value is not None:
                by_function.setdefault(FUNCTION_REWARD + name, []).append(value)
    return {name: fmean(values) for name, values in by_function.items()} | {
        "reward_mean": fmean(trajectory.reward for trajectory in trajectories),
        REWARD_LOW: reward_range[0],
        REWARD_HIGH: reward_range[1],
    }
