"""Compute work units for the leader, as a member of its committee, and offer the partial gradients.

A work unit (`Lot` on the wire) is a subset of a step's groups. Its partial gradient belongs to a version and not to a
leader, so it is computed once, however many leaders assign it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, PeerError, Unreachable
from p2prl.groups import pools
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.rewards import nonzero_range
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.exchange import folder_for
from p2prl.records import Group, Hash, Version
from p2prl.runtime import codec
from p2prl.step_records import StepInput
from p2prl.trainer.parallel import messages as wire
from p2prl.trainer.parallel.messages import GroupIds, HeldLots, Lot, LotRequest, PartOffer
from p2prl.trainer.protocol import hash_of

BUSY_S = 1.0  # between two heartbeats
GROUPS_AT_ONCE = 64
Totals = tuple[float, ...]  # the rewards of a work unit, which another leader may have scored otherwise
# Writes the partial gradient of a work unit; returns False if its groups can't be used.
Compute = Callable[[StepInput, Path], Awaitable[bool]]


class CommitteeMember:
    def __init__(
        self, context: NodeContext, leadership: Leadership, groups: Groups, exchange: GroupExchange, gpu_lock: GpuLock
    ) -> None:
        self._context = context
        self._leadership = leadership
        self._groups = groups
        self._exchange = exchange
        self._gpu_lock = gpu_lock
        self._parent_id = b""  # names the version that the current step starts from
        self._files: dict[tuple[Lot, Totals], Path | None] = {}  # on that version; None until the work unit is computed
        self._late_call: asyncio.Task[bytes] | None = None
        context.transport.serve(wire.HELD, self._on_held)

    async def help(self, parent_id: Hash, parent: Version, compute: Compute) -> bool:
        """Ask the leader for a work unit, compute it, and offer the partial gradient. Return whether there was one."""
        reply = await self._call(wire.WORK_UNIT, LotRequest(parent_id, self._gpu_lock.shared), wire.WAIT_S + 3)
        leader = self._leadership.leader
        heartbeats = asyncio.create_task(self._send_heartbeats(), name="heartbeats")
        try:
            if reply and (unit := codec.decode(reply, Lot)).group_ids:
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
            call = self._call(wire.WORK_UNIT, LotRequest(parent_id, self._gpu_lock.shared))
            self._late_call = asyncio.create_task(call, name="tell the leader that we are late")

    async def _deliver(self, unit: Lot, parent_id: Hash, parent: Version, compute: Compute) -> None:
        groups = await self.fetch(self._leadership.leader, unit.group_ids)
        if [len(group.versions) for group in groups] != [len(ages) for ages in unit.ages]:
            raise BadRecord("sent ages that don't fit the groups of a work unit")
        step = StepInput(
            groups=groups,
            group_ids=unit.group_ids,
            ages=unit.ages,
            parent=parent,
            term=0,
            rho_on=1.0,
            reward_range=nonzero_range(unit.reward_range),
        )
        step = pools.with_kept(step, pools.unpacked(unit.group_ids, unit.kept), self._context.recipe)
        async with self._gpu_lock.learn():  # pauses sampling if it shares the GPU
            path = await self.gradient_file(parent_id, step, compute)
        file = (bytes.fromhex(path.name), path.stat().st_size) if path else (codec.ZERO_HASH, 0)
        await self._call(wire.PARTIAL, PartOffer(parent_id, unit.number, *file))

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(BUSY_S)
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

    async def gradient_file(
        self, parent_id: Hash, unit: StepInput, compute: Compute, *, reuses: bool = True
    ) -> Path | None:
        """Return the file with the partial gradient of a work unit; None where its groups can't be used."""
        if parent_id != self._parent_id:
            self._parent_id = parent_id
            self._files = {}
        totals = tuple(trajectory.reward for group in unit.groups for trajectory in group.trajectories)
        totals += tuple(reward for name in unit.group_ids if name in unit.pools for reward in unit.pools[name].rewards)
        key = (Lot(0, unit.group_ids, unit.ages, unit.reward_range, pools.packed(unit.group_ids, unit.kept)), totals)
        if (path := self._files.setdefault(key, None)) is None or not reuses or not path.is_file():
            path = await asyncio.to_thread(folder_for, self._context.home.parts, parent_id) / "staged"
            if not await compute(unit, path):
                return None
            path = self._files[key] = path.rename(path.with_name(await asyncio.to_thread(hash_of, path)))
        return path

    def held(self, parent_id: Hash) -> tuple[GroupIds, ...]:
        """Return the work units that this node has computed, or is computing, on this version."""
        return (
            tuple(unit.group_ids for unit, _ in self._files)[: wire.MAX_HELD_UNITS]
            if parent_id == self._parent_id
            else ()
        )

    async def _on_held(self, peer: str, body: bytes) -> bytes:
        self._context.rosters.check(peer, "asks for work units")  # raises unless it is a learner
        return codec.encode(HeldLots(self.held(codec.decode(body, LotRequest).parent_id)))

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
            codec.verify_record(bodies[group_id], Group, self._context.swarm, owner=lambda group: group.maker)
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
