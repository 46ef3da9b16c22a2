"""Compute work units for the leader, as a member of its committee, and offer the partial gradients.

A work unit (`WorkUnit` on the wire) is a subset of a step's groups.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, PeerError, Unreachable
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.rewards import nonzero_range
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.exchange import folder_for, serve_partial
from p2prl.records import Group, Hash, Version
from p2prl.runtime import codec
from p2prl.step_records import StepInput
from p2prl.trainer.parallel import messages as wire
from p2prl.trainer.parallel.messages import GroupIds, PartOffer, WorkUnit, WorkUnitRequest
from p2prl.trainer.protocol import hash_of
from p2prl.versions.store import Versions

HEARTBEAT_S = 1.0
GROUPS_AT_ONCE = 64
# This writes the partial gradient of a work unit, and returns False if its groups can't be used.
Compute = Callable[[StepInput, Path], Awaitable[bool]]


class CommitteeMember:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        exchange: GroupExchange,
        gpu_lock: GpuLock,
    ) -> None:
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._exchange = exchange
        self._gpu_lock = gpu_lock
        self._last_offer: tuple[int, WorkUnit, PartOffer] | None = None  # The first item is the term.
        self._late_call: asyncio.Task[bytes] | None = None
        context.transport.serve_stream(wire.GRADIENT, partial(serve_partial, context))

    async def help(self, parent_id: Hash, parent: Version, compute: Compute) -> bool:
        """Ask the leader for a work unit, compute it, and offer the partial gradient. Return whether there was one."""
        reply = await self._call(wire.WORK_UNIT, WorkUnitRequest(parent_id), wire.WAIT_S + 3)
        leader = self._leadership.leader
        heartbeats = asyncio.create_task(self._send_heartbeats(), name="heartbeats")
        try:
            unit = codec.decode(reply, WorkUnit) if reply else WorkUnit()
            if unit.head_id and not self._context.rosters.may_learn(self._context.me):
                self._versions.heard_of(unit.head_id, leader)
            if unit.group_ids:
                await self._deliver(unit, parent_id, parent, compute)
                return True
        except PeerError as error:
            self._context.log.blame(error, leader)
        finally:
            await end_tasks([heartbeats])
        return False

    def report_late(self, parent_id: Hash) -> None:
        """Tell the leader that our trainer is ready but behind, without waiting: it may then keep work for us."""
        if self._late_call is None or self._late_call.done():
            call = self._call(wire.WORK_UNIT, WorkUnitRequest(parent_id))
            self._late_call = asyncio.create_task(call, name="tell the leader that we are late")

    async def _deliver(self, unit: WorkUnit, parent_id: Hash, parent: Version, compute: Compute) -> None:
        """Offer the unit's gradient. The leader assigns a unit again if that offer is lost."""
        term = self._leadership.term
        last = self._last_offer
        if last is not None and last[:2] == (term, unit) and last[2].parent_id == parent_id:
            offer = last[2]
        else:
            offer = await self._compute(unit, parent_id, parent, compute)
        self._last_offer = (term, unit, offer) if offer.num_bytes else None
        await self._call(wire.PARTIAL, offer)

    async def _compute(self, unit: WorkUnit, parent_id: Hash, parent: Version, compute: Compute) -> PartOffer:
        groups = await self.fetch(self._leadership.leader, unit.group_ids)
        if [len(group.versions) for group in groups] != [len(ages) for ages in unit.ages]:
            raise BadRecord("sent ages that don't fit the groups of a work unit")
        step = StepInput(
            groups=groups,
            group_ids=unit.group_ids,
            ages=unit.ages,
            parent=parent,
            term=0,
            on_policy_ess=1.0,
            reward_range=nonzero_range(unit.reward_range),
            mean_reward=unit.mean_reward,
        )
        async with self._gpu_lock.learn():  # This pauses an engine that shares the GPU.
            path = await self.gradient_file(parent_id, step, compute)
        file = (bytes.fromhex(path.name), path.stat().st_size) if path else (codec.ZERO_HASH, 0)
        return PartOffer(parent_id, unit.number, *file)

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            await self._call(wire.BUSY, None)

    async def _call(self, method: str, record: object, timeout_s: float = 2.0) -> bytes:
        """Call the current leader and return its reply; b"" if there is none."""
        context = self._context
        leader = self._leadership.leader
        try:
            if leader not in ("", context.me):
                return await context.transport.call(leader, method, codec.encode(record), timeout_s=timeout_s)
        except PeerError as error:
            context.log.blame(error, leader)
        return b""

    async def gradient_file(self, parent_id: Hash, unit: StepInput, compute: Compute) -> Path | None:
        """Return the file with the partial gradient of a work unit; None where its groups can't be used."""
        path = await asyncio.to_thread(folder_for, self._context.home.parts, parent_id) / "staged"
        if not await compute(unit, path):
            return None
        return path.rename(path.with_name(await asyncio.to_thread(hash_of, path)))

    async def fetch(self, leader: str, group_ids: tuple[Hash, ...]) -> tuple[Group, ...]:
        """Return groups from this node's disk or from the leader."""
        bodies = {group_id: data for group_id in group_ids if (data := self._groups.body(group_id)) is not None}
        missing = [group_id for group_id in group_ids if group_id not in bodies]
        for begin in range(0, len(missing), GROUPS_AT_ONCE):
            async for data in self._exchange.bodies(leader, tuple(missing[begin : begin + GROUPS_AT_ONCE])):
                bodies[codec.signed_id(data)] = data
        if bodies.keys() != {*group_ids}:
            raise Unreachable("did not send the groups of a step", peer=leader)
        signed = (
            codec.verify_record(bodies[group_id], Group, self._context.swarm, owner=lambda group: group.worker)
            for group_id in group_ids
        )
        groups = tuple(verified.record for verified in signed)
        return await self._with_rewards(leader, group_ids, groups) if self._context.recipe.has_reward_code else groups

    async def _with_rewards(self, leader: str, group_ids: GroupIds, groups: tuple[Group, ...]) -> tuple[Group, ...]:
        """Add the leader's rewards: one that took over may have scored a group again."""
        records = await self._exchange.rewards.fetch(leader, group_ids)
        if records.keys() != {*group_ids}:
            raise Unreachable("did not send the rewards of a step", peer=leader)
        return tuple(
            self._groups.rewarded(group_id, group, records[group_id])
            for group_id, group in zip(group_ids, groups, strict=True)
        )
