"""Decide whether sharing a step pays, and who computes the gradient of which groups. Pure functions of expected times.

A group's size is its work in tokens, and those without a gradient are left out. A machine that gets no group is free to
generate.
"""

import heapq
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from p2prl.records import MAX_UNIT_GROUPS, Hash

MIN_GAIN = 1.1  # A shared step must be this much faster than a lone one, since members also lose time for generation.
MEMBER_GAIN = 1.02  # A larger team must be this much faster than a smaller one.
# While generation is the bottleneck, the leader trains alone if that takes at most this share of the time between batches.
# That time includes its own lone steps, so a share near 1 would keep it from ever sharing again.
LONE_SHARE = 0.75
# A step on this many groups with a gradient learns half as much as one on very many: McCandlish et al. 2018, arXiv
# 1812.06162. benchmarks/learning/batch.md has our measurements.
CRITICAL_BATCH = 32.0
CHECK_COST = 2.0  # A check costs as much as two gradients, since it has two more forward passes.
# The demo sets this environment variable for its nodes, since the built-in model's steps are too short to be worth sharing.
FORCE_SHARING = "P2PRL_FORCE_SHARING"
FORCED_PATIENCE_S = 4.0


class Learner(NamedTuple):
    """A learner's cost model, in seconds.

    It can begin after a latency of `ready_s`, computes a token in `token_s`, and needs `send_s` for its upload and other
    fixed costs.
    """

    token_s: float
    ready_s: float = 0.0
    send_s: float = 0.0
    max_groups: float = MAX_UNIT_GROUPS

    def delivery_s(self, num_tokens: float) -> float:
        return self.ready_s + self.token_s * num_tokens + self.send_s


class Estimate(NamedTuple):
    """The expected times from which a step is planned."""

    leader: str
    learners: Mapping[str, Learner]  # The leader is one of them.
    alone_token_s: float  # A lone step takes this long for a token, including the optimiser.
    add_s: float = 0.0  # The leader takes this long to add one member's gradient.
    finish_s: float = 0.0  # Shared steps overrun their plan by this much, including the optimiser.
    supply_s: float = 0.0  # Workers take this long to fill a batch. It is 0 unless generation is the bottleneck.


class Assignment(NamedTuple):
    units: dict[str, tuple[Hash, ...]]
    end_s: float  # The last gradient arrives after this time.


class Plan(NamedTuple):
    """The learners of a shared step, and the members whose first group the leader computes again."""

    learners: Mapping[str, Learner]
    summed_s: float  # All gradients have been added after this time.
    sampled: frozenset[str] = frozenset()
    patience_s: float = 0.0  # For this long, nobody takes work from stragglers.


def assign_groups(sizes: Mapping[Hash, float], learners: Mapping[str, Learner]) -> Assignment:
    """Schedule by longest processing time: each group, the largest first, goes to whoever would then deliver first."""
    loads = dict.fromkeys(learners, 0.0)
    units: dict[str, list[Hash]] = {}
    for group in sorted(sizes, key=sizes.__getitem__, reverse=True):
        ends = {
            peer: learner.delivery_s(loads[peer] + sizes[group])
            for peer, learner in learners.items()
            if len(units.get(peer, ())) < learner.max_groups
        }
        peer = min(ends, key=ends.__getitem__)
        loads[peer] += sizes[group]
        units.setdefault(peer, []).append(group)
    end_s = max((learners[peer].delivery_s(loads[peer]) for peer in units), default=0.0)
    places = {group: place for place, group in enumerate(sizes)}
    return Assignment({peer: tuple(sorted(unit, key=places.__getitem__)) for peer, unit in units.items()}, end_s)


def plan(sizes: Mapping[Hash, float], estimate: Estimate) -> Plan | None:
    """Return the smallest team that is about as fast as any, or None if the leader should make the step alone."""
    total = sum(sizes.values())
    learners = estimate.learners
    team = {estimate.leader: learners[estimate.leader]._replace(max_groups=math.inf)}
    plans = []
    for peer in sorted(
        sorted(learners.keys() - team), key=lambda peer: learners[peer].delivery_s(total / len(learners))
    ):
        team = team | {peer: learners[peer]}
        units, end_s = assign_groups(sizes, team)
        if members := units.keys() - {estimate.leader}:
            plans.append(Plan(team, end_s + estimate.add_s * len(members)))
    best_s = min((each.summed_s for each in plans), default=math.inf)
    alone_s = estimate.alone_token_s * total
    if alone_s <= max(MIN_GAIN * (best_s + estimate.finish_s), LONE_SHARE * estimate.supply_s):
        return None
    return next(each for each in plans if each.summed_s <= MEMBER_GAIN * best_s)


def forced_plan(sizes: Mapping[Hash, float], estimate: Estimate) -> Plan | None:
    """Return a plan with equal shares for all learners, whether or not that pays."""
    learner = Learner(token_s=max(estimate.alone_token_s, FORCED_PATIENCE_S / sum(sizes.values())))
    team = dict.fromkeys(estimate.learners, learner) | {estimate.leader: learner._replace(max_groups=math.inf)}
    return Plan(team, assign_groups(sizes, team).end_s, patience_s=FORCED_PATIENCE_S) if len(team) > 1 else None


def learning_speed(num_groups: float, step_s: float) -> float:
    """Return the learning in a second, in a unit that serves only for comparisons."""
    return num_groups / (num_groups + CRITICAL_BATCH) / step_s


def batch_size(group_size: float, estimate: Estimate, smallest: int, largest: int) -> int:
    """Return the size with which the learners learn most in an hour, where each group has a gradient.

    A larger batch spreads a shared step's fixed costs, and has a group for each slow member that would be left idle.
    """
    deliveries = (
        (learner.delivery_s(num * group_size), peer)
        for peer, learner in estimate.learners.items()
        for num in range(1, 1 + (largest if peer == estimate.leader else int(min(largest, learner.max_groups))))
    )
    speeds = {smallest: MIN_GAIN * learning_speed(smallest, estimate.alone_token_s * group_size * smallest)}
    members = set[str]()
    for size, (end_s, peer) in enumerate(heapq.nsmallest(largest, deliveries), 1):
        members |= {peer} - {estimate.leader}
        if size >= smallest and members:
            speed = learning_speed(size, end_s + estimate.add_s * len(members) + estimate.finish_s)
            speeds[size] = max(speed, speeds.get(size, 0.0))
    return max(speeds, key=speeds.__getitem__)


def with_samples(chosen: Plan, sizes: Mapping[Hash, float], leader: str, members: Collection[str]) -> Plan:
    """Let some members deliver one group first, and leave the leader time to check those while the others still compute."""
    own = chosen.learners[leader]
    check_s = len(members) * CHECK_COST * own.token_s * max(sizes.values())
    learners = {**chosen.learners, leader: own._replace(send_s=check_s)}
    return Plan(learners, assign_groups(sizes, learners).end_s, frozenset(members), chosen.patience_s)
