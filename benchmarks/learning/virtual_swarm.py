"""A swarm of machines with one core each: real work, timed by a virtual clock.

One engine and one trainer stand in for all machines, and each piece of work takes its measured CPU time, divided by a
worker's speed. The leader's own controller decides. Members' gradients are really quantised, and transfers take the time
that `plan --workers` assumes for their true sizes.

The swarm is like one that has run for hours: all workers are on duty from the start, and they and the helpers are past their
probation. A gradient interrupts its machine's generation, and a member's trainer loads a version as fast as its engine.
Workers finish a batch under the version that it began with. No group expires. The leader knows when its members will have a
version, and its own engine gets it no sooner. It scores all groups, and generates nothing while it waits for gradients. The
daemons' own work, the standby's copies and the checks after a friend's first are left out.
"""

import heapq
import random
from collections import ChainMap, Counter, defaultdict, deque
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

from msgspec.structs import replace

from benchmarks.harness.lockstep import Lockstep
from benchmarks.learning.group_stock import GroupStock
from p2prl.allocation import gradients, quota
from p2prl.allocation.controller import Controller
from p2prl.allocation.delays import Delays
from p2prl.allocation.screening import Candidate, Selection
from p2prl.allocation.supply import Queue
from p2prl.allocation.timings import Claim
from p2prl.allocation.window import SamplingWindow
from p2prl.errors import P2prlError
from p2prl.groups import batch_selection
from p2prl.groups.rewards import gives_gradient
from p2prl.learner.committee.checks import CHECKED_SHARE
from p2prl.learner.committee.shared_step import gradient_work
from p2prl.operations.speed_up import broadcast_s, upload_s
from p2prl.records import Group
from p2prl.step_records import DeltaBase, timed_tokens
from p2prl.trust.audits import AUDIT_ONE_GROUP_IN, LOG_LIMIT

NUM_OLD = 12  # versions that audits and late workers can use
APPLY_EVERY = 16  # versions between two measurements of a worker's time for a delta
POLL_S = 0.05
LEADER = "0"


class Workers(NamedTuple):
    count: int
    latency_s: float = 0.0  # Rollouts take this long to reach the leader.
    up_mbit: float = 0.0  # With 0, other transfers take no time.
    speed: float = 1.0  # This is relative to the leader.
    helpers: int = -1  # This many of them may compute gradients; -1 means all, as among friends.


@dataclass
class _Machine:
    slots: quota.InFlightSlots
    window: SamplingWindow
    free_at: float = 0.0
    loaded: int = 0  # the step of its engine's weights
    is_generating: bool = False


@dataclass
class _Sent:
    worker: str
    group: Group
    made_at: float
    scoring_s: float
    seen_at: int | None = None  # the step at which the learner first had it


class VirtualSwarm:
    def __init__(self, node: Lockstep, workers: Workers, seed: int) -> None:
        num_workers = workers.count
        recipe = node.recipe
        self.now = 0.0  # when the learner is free
        self.leader_s = defaultdict[str, float](float)  # The time until `now` went into these activities.
        self._node = node
        self._stock = GroupStock(node, seed)
        self._latency_s = workers.latency_s
        self._up_mbit = workers.up_mbit
        self._slowness = 1 / workers.speed
        self._is_public = workers.helpers >= 0
        self._controller = Controller(recipe, LEADER, Delays(), is_stranger=self._is_stranger)
        self._quota = quota.initial_quota(recipe.learner, num_workers + 1)
        self._size = recipe.sampling.group_size
        self._machines = {
            str(number): _Machine(quota.InFlightSlots(number / (num_workers + 1)), SamplingWindow(recipe))
            for number in range(num_workers + 1)
        }
        helpers = [*self._machines][1:][: num_workers if workers.helpers < 0 else workers.helpers]
        self._members = helpers[: recipe.learner.committee - 1] if recipe.plans_sharing else []
        self._versions = deque[tuple[float, DeltaBase]]([(0.0, node.head)], NUM_OLD)  # and when workers have each
        self._in_flight: dict[bytes, _Sent] = {}
        self._uplink_free_at = 0.0  # of the leader
        self._apply_s = 0.0
        self._scoring_s = 0.0
        self._checked = {LEADER, *(self._members if self._is_public else ())}
        self._random = random.Random(seed)
        self._num_used = 0
        self._num_used_up = 0  # by the last step
        self._speeds = deque[dict[str, float]](maxlen=quota.SHARING_HISTORY)  # of each step's members, the newest first

    async def step(self) -> dict[str, Any]:
        node = self._node
        controller = self._controller
        free_at = self.now
        selection = await self._wait_for_batch()
        groups = {group_id: self._in_flight[group_id].group for group_id in selection.batch}
        ages = [*map(self._age, groups.values())]
        sample = [self._in_flight[selection.displaced.get(each, each)].group for each in selection.batch]
        audit_s = await self._audit([*selection.batch, *selection.displaced.values()])
        self._occupy(LEADER, self.now, audit_s + self._scoring_s)
        self._spend("audits and checks", audit_s)
        self._spend("scoring", self._scoring_s)
        metrics = await self._train(groups, sample, self.now - free_at)
        await self._generate_until(self.now)
        metrics["reward_mean"] = fmean(each.reward for group in sample for each in group.trajectories)
        metrics |= {"batch": len(groups), "groups": len(groups) + len(selection.screened_out)}
        self._num_used_up = metrics["groups"]
        for group_id in (*selection.batch, *selection.screened_out):
            del self._in_flight[group_id]
        controller.record_generation_time(node.recipe.learner.groups_per_step * self._stock.group_s)
        controller.supply.end_cycle(self._scoring_s, self.now)
        self._scoring_s = 0.0
        allowed = controller.after_step(self._quota, selection, ages, len(self._machines), self.now)
        self._quota = quota.with_floor(allowed, node.recipe.learner, len(self._machines))
        self._publish()
        return metrics | {"supply": controller.supply.batches_per_step}

    async def _train(self, groups: dict[bytes, Group], sample: list[Group], waited_s: float) -> dict[str, Any]:
        """Make a step, alone or with members, and move the clock to its end."""
        node = self._node
        timings = self._controller.timings
        began_at = self.now
        loaded_at = self._versions[-1][0] + self._stock.load_s * self._slowness
        members_at = max(began_at, loaded_at)
        step = replace(node.planned_step(groups.values(), sample), group_ids=tuple(groups))
        sizes = gradient_work(step, node.equal_rewards)
        claim = Claim(
            self._slowness, loaded_at - began_at + waited_s, self._upload_s(node.expected_gradient_bytes(), 1)
        )
        plan = self._controller.plan_step(sizes, dict.fromkeys(self._members, claim), waited_s) if sizes else None
        if plan and (unchecked := plan.learners.keys() - self._checked):
            plan = gradients.with_samples(plan, sizes, LEADER, unchecked)
        units = gradients.assign_groups(sizes, plan.learners).units if plan else {}
        places = {peer: [*map([*groups].index, unit)] for peer, unit in units.items()}
        if plan and (idle := [place for place, group_id in enumerate(groups) if group_id not in sizes]):
            places[LEADER] = places.get(LEADER, []) + idle
        before_s = node.cpu_s["train and publish"]
        metrics = await node.train([*groups.values()], units=places, leader=LEADER, sample=sample)
        finish_s = node.cpu_s["train and publish"] - before_s
        costs = {
            peer: cost._replace(compute_s=cost.compute_s * self._slowness_of(peer))
            for peer, cost in node.unit_costs.items()
        }
        self._spend("its part of shared steps", costs[LEADER].compute_s if LEADER in costs else 0.0)
        self._spend("audits and checks", plan.learners[LEADER].send_s if plan else 0.0)  # as they were planned
        members = sorted(costs.keys() - {LEADER}, key=costs.__getitem__)
        for peer in members:
            send_s = self._upload_s(costs[peer].num_bytes, len(members))
            num_uploads = 1 if peer in self._checked else 2
            self._checked.add(peer)
            arrives_at = members_at + costs[peer].compute_s + num_uploads * send_s
            self._spend("waiting for gradients", max(0.0, arrives_at - self.now))
            self._spend("adding gradients", costs[peer].add_s)
            if self._is_public and self._random.random() < CHECKED_SHARE:
                self._spend("audits and checks", gradients.CHECK_COST * node.unit_costs[peer].compute_s)
            timings.record_upload_time(peer, send_s)
            timings.record_add_time(costs[peer].add_s)
        self._spend("finishing shared steps" if plan else "steps without helpers", finish_s)
        self._occupy(LEADER, began_at, self.now - began_at)
        if members:
            await self._generate_until(members_at)
        for peer, unit in units.items():
            cost = costs[peer]
            timings.record_compute_time(peer, sum(map(sizes.__getitem__, unit)), cost.compute_s)
            if peer != LEADER:
                self._occupy(peer, members_at, cost.compute_s)
        if plan:
            timings.record_optimiser_time(sum(sizes.values()), finish_s)
            if not plan.sampled:
                timings.record_overrun(self.now - began_at - plan.summed_s)
        elif sizes and timed_tokens(metrics, metrics["tokens"]):
            timings.record_lone_step(sum(sizes.values()), self.now - began_at)
        self._speeds.appendleft({peer: 1 / timings.token_s(peer) for peer in members})
        timings.after_step(units)
        workers = [self._in_flight[group_id].worker for group_id in groups]
        self._controller.resize_batch([*sizes.values()], workers, dict.fromkeys(self._members, claim))
        return metrics | {"learners": 1 + len(members)}

    def _spend(self, activity: str, seconds: float) -> None:
        self.now += seconds
        self.leader_s[activity] += seconds

    def _is_stranger(self, peer: str) -> bool:
        return self._is_public and peer != LEADER

    def _slowness_of(self, peer: str) -> float:
        return 1.0 if peer == LEADER else self._slowness

    def _upload_s(self, num_bytes: float, num_members: int) -> float:
        return upload_s(num_bytes, num_members, self._up_mbit) if self._up_mbit else 0.0

    def _occupy(self, peer: str, at: float, for_s: float) -> None:
        """Give a machine other work, which delays the rollouts that it is generating."""
        machine = self._machines[peer]
        machine.free_at = max(machine.free_at, at) + for_s
        for sent in self._in_flight.values():
            if sent.worker == peer and sent.made_at > at:
                sent.made_at += for_s

    def _publish(self) -> None:
        node = self._node
        # An adapter's first version has no delta, and a process applies its first delta several times more slowly.
        if node.head.version.step == 2 or node.head.version.step % APPLY_EVERY == 3:
            before_s = node.cpu_s.total()
            node.apply_delta()
            self._apply_s = node.cpu_s.total() - before_s
        workers = [*self._machines][1:]
        transfer_s = (
            broadcast_s(node.recipe, node.published_bytes, len(workers), self._up_mbit) if self._up_mbit else 0.0
        )
        sent_at = max(self.now, self._uplink_free_at)
        self._uplink_free_at = sent_at + self._upload_s(node.published_bytes, 1)
        self._versions.append((sent_at + transfer_s + self._apply_s * self._slowness, node.head))
        for peer in workers:
            self._occupy(
                peer, self.now, (self._apply_s + self._stock.load_s * (peer in self._members)) * self._slowness
            )

    async def _wait_for_batch(self) -> Selection:
        since = self.now
        step = self._node.head.version.step
        while True:
            arrived = self._arrived(self.now)
            for sent in arrived.values():
                if sent.seen_at is None:
                    sent.seen_at = step
                    self._scoring_s += sent.scoring_s
            entries = [
                batch_selection.Entry(
                    name,
                    sent.worker,
                    self._age(sent.group),
                    0.0,
                    num_waited=step - (sent.seen_at or 0),
                    is_stranger=self._is_stranger(sent.worker),
                )
                for name, sent in arrived.items()
            ]
            supplied = {name: len(sent.group.trajectories) for name, sent in arrived.items() if sent.worker != LEADER}
            rules = replace(batch_selection.rules_of(self._node.recipe), groups_per_step=self._controller.batch_size)
            drawn = batch_selection.choose(entries, self.now, rules, since=since).batch
            candidates = self._candidates(batch_selection.in_order(entries, b""), drawn) if supplied else []
            selection = self._controller.screen(drawn, candidates, Queue(supplied, len(arrived), bool(drawn)), self.now)
            if selection.batch:
                return selection
            self._quota = self._controller.after_wait(self._quota, 0.0, self.now)
            self._spend("waiting for groups", POLL_S)
            await self._generate_until(self.now)

    def _arrived(self, at: float) -> dict[bytes, _Sent]:
        return {name: sent for name, sent in self._in_flight.items() if sent.made_at + self._latency_s <= at}

    def _age(self, group: Group) -> int:
        return self._node.head.version.step - group.versions[0].step

    async def _generate_until(self, until: float) -> None:
        """Let the machines begin batches up to this time."""
        turns = sorted((machine.free_at, int(peer)) for peer, machine in self._machines.items())
        num_in_flight = Counter(sent.worker for sent in self._in_flight.values())
        while turns[0][0] < until:
            peer = str(turns[0][1])
            machine = self._machines[peer]
            while len(self._versions) > 1 and self._versions[1][0] <= machine.free_at:
                self._versions.popleft()
            state = self._versions[0][1]
            if machine.is_generating:
                machine.window.finished(state.version.step - machine.loaded, len(self._machines))
            num_groups = self._num_to_begin(peer, machine, num_in_flight[peer])
            machine.is_generating = num_groups > 0
            if machine.is_generating:
                await self._generate(peer, machine, state, num_groups)
                num_in_flight[peer] += num_groups
            else:
                machine.free_at += POLL_S
            heapq.heapreplace(turns, (machine.free_at, int(peer)))

    def _num_to_begin(self, peer: str, machine: _Machine, num_in_flight: int) -> int:
        if peer == LEADER:  # it only fills in
            num_supplied = sum(sent.worker != LEADER for sent in self._arrived(machine.free_at).values())
            num_missing = self._controller.batch_size - num_supplied
            allowed = int(quota.leaders_quota(self._quota, self._node.recipe.learner, num_missing))
        else:
            cap = quota.member_cap(peer, ChainMap(*self._speeds), self._num_used_up)
            allowed = machine.slots.now(min(self._quota.proven, cap), num_in_flight, machine.free_at)
        window = machine.window.max_groups(self._size, len(self._machines), on_gpu=False)
        return min(allowed - num_in_flight, self._stock.max_groups, window or allowed)

    async def _generate(self, peer: str, machine: _Machine, state: DeltaBase, num_groups: int) -> None:
        stock = self._stock
        groups = await stock.take(state, num_groups)
        took_s = stock.batch_s(num_groups) + stock.load_s * (machine.loaded != state.version.step)
        machine.free_at += took_s * self._slowness_of(peer)
        machine.loaded = state.version.step
        for group, scoring_s in groups:
            self._in_flight[group.counter.to_bytes(32)] = _Sent(peer, group, machine.free_at, scoring_s)

    def _candidates(self, entries: list[batch_selection.Entry], drawn: tuple[bytes, ...]) -> list[Candidate]:
        groups = {entry.id: self._in_flight[entry.id].group for entry in entries}
        step = self._node.planned_step([groups[each] for each in drawn or groups])
        equal_rewards = self._node.equal_rewards
        return [
            Candidate(each.id, each.worker, gives_gradient(groups[each.id], step, equal_rewards)) for each in entries
        ]

    async def _audit(self, group_ids: list[bytes]) -> float:
        """Audit the usual sample, and return the time that it took."""
        node = self._node
        before_s = node.cpu_s.total()
        for group_id in group_ids if self._is_public or node.recipe.sampling.is_verifiable else ():
            self._num_used += 1
            group = self._in_flight[group_id].group
            is_due = self._num_used % AUDIT_ONE_GROUP_IN == 0 and self._age(group) <= NUM_OLD
            if is_due and await node.audit(group) > LOG_LIMIT:
                raise P2prlError("an honest group failed its audit")
        return node.cpu_s.total() - before_s
