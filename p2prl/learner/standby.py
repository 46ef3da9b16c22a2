"""Gives the standby the leader's optimiser: it copies a checkpoint once, then repeats every step.

A single learner has no partial gradients to repeat its steps with. Its standby copies again and again,
and its learner takes the newest when it has to make a step.

Only the standby gets a checkpoint, and only over a connection that carries it in COPY_S. Without one its optimiser
approaches the leader's with each step. Partial gradients come from the members that computed them, which spares the
leader's uplink.
"""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator

import msgspec

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError, Unreachable
from p2prl.groups import rewards
from p2prl.groups.store import Groups
from p2prl.leadership.state import Leadership
from p2prl.learner.committee.exchange import KEPT_STEPS, download, receive, send, serve_partial
from p2prl.learner.committee.member import CommitteeMember
from p2prl.records import Hash, Manifest, Version
from p2prl.runtime import codec
from p2prl.step_records import PartFile, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import CHECKPOINT, GRADIENT, OPTIMISER
from p2prl.versions.store import Versions

COPY_S = 600.0
ASK_S = 1.0
COPY_SHARE = 0.05  # of the time, at most, for copies of a single learner's checkpoints
COPY_AFTER = 4  # versions between two such copies
YIELD_S = 1.0  # between the items of a partial gradient for the standby, while other uploads are more urgent
MAX_YIELD_S = 30.0
SIZE = 6  # of a checkpoint, in versions: a master and two moments of 4 bytes for each value of 2


class Standby:
    def __init__(
        self, context: NodeContext, versions: Versions, leadership: Leadership, groups: Groups, helper: CommitteeMember
    ) -> None:
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._helper = helper
        self._groups = groups
        self._is_exact = True  # whether our learner has the leader's optimiser, as all have at version 0
        self.copied: Version | None = None  # a checkpoint that our learner has yet to load
        self._saved: Version | None = None  # our newest checkpoint as leader
        self._is_asked = False
        self._is_alone = context.recipe.learner.committee == 1
        self._newest: Version | None = None  # of the checkpoints that were copied
        self._urgent_at = -math.inf  # when bytes of a partial gradient went to the leader last
        context.transport.serve(CHECKPOINT, self._on_checkpoint)
        context.transport.serve_stream(OPTIMISER, self._serve)
        context.transport.serve_stream(GRADIENT, self._serve_partial)

    async def _serve_partial(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        """Send a partial gradient.

        Versions and partial gradients for the leader go before the standby's copies: a round waits for them.
        """
        if not self._context.rosters.may_learn(peer):
            raise Unreachable("only learners get partial gradients")
        spare_s = MAX_YIELD_S
        is_first = True
        async for item in serve_partial(self._context, body):
            is_busy = self._context.now() < max(self._urgent_at, self._versions.uploads.last_at) + YIELD_S / 2
            if peer == self._leadership.leader:
                self._urgent_at = self._context.now()
            elif is_busy and spare_s > 0 and not is_first:
                spare_s -= YIELD_S
                await asyncio.sleep(YIELD_S)
            is_first = False
            yield item

    # -- the standby ------------------------------------------------------------------------------------------------

    async def steps_since(self, held: Hash | None) -> tuple[tuple[StepInput, ...], Version | None]:
        """Return the steps that lead to the head, () if they are not to be had, and a new checkpoint to begin with."""
        copied = self.copied
        self.copied = None
        head = self._versions.head
        recent = [manifest for _, manifest in itertools.islice(self._versions.history(), KEPT_STEPS)]
        is_first = [each.parent == copied if copied else each.parent_id == held for each in recent]
        missed = recent[: is_first.index(True) + 1] if any(is_first) else []
        steps = ()
        if self._leadership.stands_by() and all(manifest.parts for manifest in missed):
            try:
                steps = tuple([await self._step(manifest) for manifest in reversed(missed)])
            except PeerError as error:
                self._context.log.blame(error)
        self._is_exact = bool(copied or not head.step or (steps and self._is_exact))
        return steps, copied

    async def _step(self, manifest: Manifest) -> StepInput:
        context = self._context
        versions = self._versions
        groups = await self._helper.fetch(manifest.learner, manifest.group_ids)

        async def partials_of(member: str) -> dict[Hash, str]:
            holders = [*dict.fromkeys((member, manifest.learner))]
            names = [partial_grad.part_hash for partial_grad in manifest.parts if partial_grad.member == member]
            return {name: str(await download(context, versions, holders, manifest.parent_id, name)) for name in names}

        pulls = [
            asyncio.create_task(partials_of(member))
            for member in sorted({partial_grad.member for partial_grad in manifest.parts})
        ]
        try:
            paths = {name: path for found in await asyncio.gather(*pulls) for name, path in found.items()}
        finally:
            await end_tasks(pulls)
        files = tuple(
            PartFile(paths[partial_grad.part_hash], partial_grad.num_groups) for partial_grad in manifest.parts
        )
        ages = tuple(tuple(versions.tree.age(manifest.parent_id, each) or 0 for each in one.versions) for one in groups)
        ids = manifest.group_ids
        term = manifest.version.term
        chances = self._groups.chances(manifest.group_ids, groups)
        return StepInput(
            groups=groups,
            group_ids=ids,
            ages=ages,
            parent=manifest.parent,
            term=term,
            rho_on=manifest.rho_on,
            parts=files,
            chances=chances,
            reward_range=rewards.usable(rewards.range_in(manifest.metrics)),
        )

    async def run(self) -> None:
        """Copy the leader's checkpoint when this node stands by without its optimiser. Training goes on meanwhile."""
        context = self._context
        leadership = self._leadership
        last = ""
        pause_s = ASK_S
        until = 0.0
        asked = b""
        while True:
            await asyncio.sleep(ASK_S)
            leader = leadership.leader
            began = context.now()
            if not self._needs_copy() or leader in ("", context.me) or not leadership.stands_by():
                continue
            if (leader == last and began < until) or (self._is_alone and asked == self._versions.head_id):
                continue
            asked = self._versions.head_id
            try:
                async with asyncio.timeout(COPY_S):
                    if not await self._copy(leader):
                        continue
                pause_s = ASK_S / 4 if self._is_alone else pause_s
            except (PeerError, OSError) as error:
                context.log.info("can't copy the leader's optimiser", why=str(error)[:200] or "it takes too long")
            pause_s = 4 * pause_s if leader == last else ASK_S  # each copy costs the leader's uplink
            last = leader
            until = max(context.now() + pause_s, began + self._is_alone * (context.now() - began) / COPY_SHARE)

    def _needs_copy(self) -> bool:
        if not self._is_alone:
            return not (self._is_exact or self.copied)
        step = self._versions.head.step
        is_behind = self._newest is None or step - self._newest.step not in range(COPY_AFTER)
        return step > 0 and is_behind and not self._saves_traffic()

    def _saves_traffic(self) -> bool:
        """Whether copy after copy would use up the traffic that this node's user allows."""
        limits = self._context.pause.limits
        return self._is_alone and bool(limits.daily_traffic or limits.monthly_traffic)

    async def _copy(self, leader: str) -> bool:
        """Download the leader's checkpoint; return False while it has no recent one."""
        context = self._context
        max_bytes = SIZE * self._versions.max_bytes
        if context.pause.disk_full or not (reply := await context.transport.call(leader, CHECKPOINT, b"")):
            return False
        offered = codec.decode(reply, protocol.Manifest)
        if self._versions.age_of(offered.version) is None or offered.version.step > self._versions.head.step:
            return False  # the learner would make the steps up to a later checkpoint twice
        data, manifest = protocol.paths_of(context.home.checkpoints, offered.version)
        items = context.transport.stream(leader, OPTIMISER, codec.encode(offered.version), max_bytes=max_bytes)
        data.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        await receive(items, leader, offered.data_hash, data)
        await asyncio.to_thread(
            manifest.write_bytes, msgspec.json.encode(msgspec.structs.replace(offered, data=data.name))
        )
        await asyncio.to_thread(protocol.prune, data.parent)
        self._newest = offered.version
        self.copied = None if self._is_alone else offered.version
        context.log.info("copied the leader's optimiser", version=str(offered.version))
        return True

    # -- the leader -------------------------------------------------------------------------------------------------

    def is_checkpoint_due(self) -> bool:
        return self._is_asked or self._versions.head.step % self._context.recipe.learner.checkpoint_every == 0

    def saved(self, version: Version) -> None:
        self._saved = version
        self._is_asked = False

    def _gives_to(self, peer: str) -> bool:
        is_fast = SIZE * self._versions.max_bytes <= COPY_S * (self._context.transport.uplink or math.inf)
        return (
            is_fast and not self._saves_traffic() and self._leadership.leads and peer in self._leadership.validators()
        )

    async def _on_checkpoint(self, peer: str, body: bytes) -> bytes:
        """Answer with the manifest of a recent checkpoint, or with b"" and write one after the next step."""
        if not self._gives_to(peer):
            return b""
        recent = range(self._context.recipe.learner.checkpoint_every if self._is_alone else KEPT_STEPS // 2)
        if self._saved is None or self._versions.age_of(self._saved) not in recent:
            self._is_asked = True
            return b""
        try:
            data = await asyncio.to_thread(protocol.paths_of(self._context.home.checkpoints, self._saved)[1].read_bytes)
            return codec.encode(msgspec.json.decode(data, type=protocol.Manifest))
        except (OSError, msgspec.MsgspecError):
            raise Unreachable("the checkpoint can't be read") from None

    def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        if not self._gives_to(peer):
            raise Unreachable("only the standby gets the optimiser")
        if self._is_alone:
            self._saved = None  # the next copy is of a new one
        return send(self._context, protocol.paths_of(self._context.home.checkpoints, codec.decode(body, Version))[0])
