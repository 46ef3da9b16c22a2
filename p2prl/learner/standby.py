"""Replicates the leader's optimiser state to the standby, the learner that is next in line to lead.

A committee is several learners that each compute a partial gradient of a step.

The standby copies checkpoints periodically, and loads the newest when it has to make a step. Such copies stay in memory
where there is room. In a committee of revision 1, it copies one checkpoint instead, and then replays every step from its
partial gradients. It fetches them from the members that computed them, which spares the leader's uplink.

Only the standby gets a checkpoint, and only if the connection can carry it within COPY_S. Without one, its optimiser state
converges to the leader's as it replays steps.
"""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError, Unreachable
from p2prl.groups import pools, rewards
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.checkpoints import Checkpoints
from p2prl.learner.committee.exchange import KEPT_STEPS, download, receive, receive_into, send, serve_partial
from p2prl.learner.committee.member import CommitteeMember
from p2prl.planning.resources import CHECKPOINT_SIZE_RATIO, CHECKPOINT_VERSIONS
from p2prl.records import Hash, Manifest, Version
from p2prl.runtime import codec
from p2prl.step_records import STEERED_RATE, PartFile, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import CHECKPOINT, GRADIENT, OPTIMISER
from p2prl.versions.store import Versions

COPY_S = 600.0
ASK_S = 1.0
COPY_SHARE = 0.05  # of the time, at most, for copies of a single learner's checkpoints
COPY_AFTER = 4  # versions between two such copies
YIELD_S = 1.0  # between the items of a partial gradient for the standby, while other uploads are more urgent
MAX_YIELD_S = 30.0


class Standby:
    def __init__(
        self, context: NodeContext, versions: Versions, leadership: Leadership, groups: Groups, member: CommitteeMember
    ) -> None:
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._member = member
        self._groups = groups
        self._is_exact = True  # whether our learner has the leader's optimiser, as all have at version 0
        self.copied: Version | None = None  # a checkpoint that our learner has yet to load
        self.checkpoints = Checkpoints(context, versions)  # ours, as leader
        self.in_memory: protocol.CheckpointFile | None = None  # the newest copy, where it is not on the disk
        self._only_copies = not context.recipe.replays_steps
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

    async def steps_since(self, loaded_id: Hash | None) -> tuple[tuple[StepInput, ...], Version | None]:
        """Return the steps from `loaded_id` to the head, () if unavailable, and any new checkpoint to load first."""
        copied = self.copied
        self.copied = None
        head = self._versions.head
        recent = [manifest for _, manifest in itertools.islice(self._versions.history(), KEPT_STEPS)]
        is_first = [manifest.parent == copied if copied else manifest.parent_id == loaded_id for manifest in recent]
        missed = recent[: is_first.index(True) + 1] if any(is_first) else []
        steps = ()
        if not self._only_copies and self._leadership.stands_by() and all(manifest.parts for manifest in missed):
            try:
                steps = tuple([await self._step(manifest) for manifest in reversed(missed)])
            except PeerError as error:
                self._context.log.blame(error)
        self._is_exact = bool(copied or not head.step or (steps and self._is_exact))
        return steps, copied

    async def _step(self, manifest: Manifest) -> StepInput:
        context = self._context
        versions = self._versions
        groups = await self._member.fetch(manifest.learner, manifest.group_ids)

        async def partials_of(member: str) -> dict[Hash, str]:
            holders = [*dict.fromkeys((member, manifest.learner))]
            part_hashes = [partial_grad.part_hash for partial_grad in manifest.parts if partial_grad.member == member]
            return {
                part_hash: str(await download(context, versions, holders, manifest.parent_id, part_hash))
                for part_hash in part_hashes
            }

        pulls = [
            asyncio.create_task(partials_of(member))
            for member in sorted({partial_grad.member for partial_grad in manifest.parts})
        ]
        try:
            paths = {
                part_hash: path for downloaded in await asyncio.gather(*pulls) for part_hash, path in downloaded.items()
            }
        finally:
            await end_tasks(pulls)
        files = tuple(
            PartFile(paths[partial_grad.part_hash], partial_grad.num_groups) for partial_grad in manifest.parts
        )
        ages = tuple(
            tuple(versions.tree.age(manifest.parent_id, version) or 0 for version in group.versions) for group in groups
        )
        ids = manifest.group_ids
        term = manifest.version.term
        chances = self._groups.prompts.chances(manifest.group_ids, groups)
        step = StepInput(
            groups=groups,
            group_ids=ids,
            ages=ages,
            parent=manifest.parent,
            term=term,
            rho_on=manifest.rho_on,
            parts=files,
            chances=chances,
            reward_range=rewards.nonzero_range(rewards.range_in(manifest.metrics)),
            steered_rate=manifest.metrics.get(STEERED_RATE, 0.0),
        )
        return pools.with_kept(step, pools.unpacked(ids, manifest.kept), context.recipe)

    async def run(self) -> None:
        """Copy the leader's checkpoint when this node stands by without its optimiser. Training goes on meanwhile."""
        context = self._context
        leadership = self._leadership
        last_leader = ""
        pause_s = ASK_S
        retry_at = 0.0
        asked_head = b""
        while True:
            await asyncio.sleep(ASK_S)
            self._free_unneeded()
            if context.pause.current is not None:  # the optimiser is lost, but not because copying has failed
                last_leader = ""
            leader = leadership.leader
            began = context.now()
            if not self._needs_copy() or leader in ("", context.me) or not leadership.stands_by():
                continue
            is_early = leader == last_leader and began < retry_at
            has_asked = self._only_copies and asked_head == self._versions.head_id
            if is_early or has_asked:
                continue
            asked_head = self._versions.head_id
            try:
                async with asyncio.timeout(COPY_S):
                    if not await self._copy(leader):
                        continue
                # Resets the backoff, which is multiplied by 4 below, unless a committee's last copy was soon of no use.
                pause_s = ASK_S / 4 if self._only_copies or began - retry_at > COPY_S else pause_s
            except (PeerError, OSError) as error:
                context.log.info("can't copy the leader's optimiser", why=str(error)[:200] or "it takes too long")
            pause_s = 4 * pause_s if leader == last_leader else ASK_S  # each copy costs the leader's uplink
            last_leader = leader
            retry_at = max(context.now() + pause_s, began + self._only_copies * (context.now() - began) / COPY_SHARE)

    def _free_unneeded(self) -> None:
        is_paused = self._context.pause.current is not None
        if is_paused or not self._leadership.leads:
            self.checkpoints.release()
        if (copy := self.in_memory) is not None:
            is_old = self._versions.head.step - copy.manifest.version.step > protocol.MAX_BEHIND
            is_void = self._versions.was_taken_back(copy.manifest.version)
            if is_paused or is_void or (is_old and not self._leadership.stands_by()):
                self.release_copy()

    def release_copy(self) -> None:
        """Free the copy in memory, once the trainer has loaded it or it is of no more use."""
        if self.in_memory is not None:
            self._versions.files.memory.free(Path(self.in_memory.path))
            self._newest = None
        self.in_memory = None

    def _needs_copy(self) -> bool:
        if not self._only_copies:
            return not (self._is_exact or self.copied)
        step = self._versions.head.step
        is_behind = self._newest is None or step - self._newest.step not in range(COPY_AFTER)
        return step > 0 and is_behind and not self._saves_traffic()

    def _saves_traffic(self) -> bool:
        """Whether to skip periodic copies because this node has a traffic limit."""
        limits = self._context.pause.limits
        return self._only_copies and bool(limits.daily_traffic or limits.monthly_traffic)

    async def _copy(self, leader: str) -> bool:
        """Download the leader's checkpoint; return False while it has no recent one."""
        context = self._context
        max_bytes = CHECKPOINT_SIZE_RATIO * self._versions.max_bytes
        if context.pause.disk_full or not (reply := await context.transport.call(leader, CHECKPOINT, b"")):
            return False
        offered = codec.decode(reply, protocol.Manifest)
        if self._versions.age_of(offered.version) is None or offered.version.step > self._versions.head.step:
            return False  # the learner would make the steps up to a later checkpoint twice
        items = context.transport.stream(leader, OPTIMISER, codec.encode(offered.version), max_bytes=max_bytes)
        memory = self._versions.files.memory
        if (path := memory.create(max_bytes) if self._only_copies else None) is not None:
            try:
                await receive_into(items, leader, offered.data_hash, path)
            except BaseException:  # re-raised, a cancellation too
                memory.free(path)
                raise
            if self._leadership.leads and self.in_memory is not None:  # the trainer may be loading the older copy
                memory.free(path)
                return False
            self.release_copy()
            self.in_memory = protocol.CheckpointFile(offered, str(path))
        else:
            await self._receive_to_disk(items, leader, offered)
        self._newest = offered.version
        self.copied = None if self._only_copies else offered.version
        context.log.info("copied the leader's optimiser", version=str(offered.version))
        return True

    async def _receive_to_disk(self, items: AsyncIterator[bytes], leader: str, offered: protocol.Manifest) -> None:
        data, manifest = protocol.checkpoint_paths(self._context.home.checkpoints, offered.version)
        data.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        await receive(items, leader, offered.data_hash, data)
        await asyncio.to_thread(
            manifest.write_bytes, msgspec.json.encode(msgspec.structs.replace(offered, data=data.name))
        )
        await asyncio.to_thread(protocol.prune, data.parent, self._context.config.storage.keep_checkpoints)

    # -- the leader -------------------------------------------------------------------------------------------------

    def may_send_to(self, peer: str) -> bool:
        """Whether the peer is our standby, and our connection can afford to send it a checkpoint."""
        is_fast = CHECKPOINT_SIZE_RATIO * self._versions.max_bytes <= COPY_S * (
            self._context.transport.uplink or math.inf
        )
        return (
            is_fast and not self._saves_traffic() and self._leadership.leads and peer in self._leadership.validators()
        )

    async def _on_checkpoint(self, peer: str, body: bytes) -> bytes:
        """Answer with the manifest of a recent checkpoint, or with b"" and write one after the next step."""
        if not self.may_send_to(peer) or self.checkpoints.is_saving:
            return b""
        interval = self._context.recipe.learner.checkpoint_every or CHECKPOINT_VERSIONS
        recent = range(interval if self._only_copies else KEPT_STEPS // 2)
        newest = self.checkpoints.newest
        if newest is not None and newest.manifest.version.step == self._versions.head.step + 1:
            return b""  # its version is being published
        if newest is None or self._versions.age_of(newest.manifest.version) not in recent:
            self.checkpoints.request()
            return b""
        return codec.encode(newest.manifest)

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        if not self.may_send_to(peer):
            raise Unreachable("only the standby gets the optimiser")
        version = codec.decode(body, Version)
        newest = self.checkpoints.newest
        is_newest = newest is not None and newest.manifest.version == version
        on_disk, _ = protocol.checkpoint_paths(self._context.home.checkpoints, version)
        async for item in send(self._context, Path(newest.path) if newest and is_newest else on_disk):
            if self._only_copies and self.checkpoints.newest is newest:
                self.checkpoints.release()  # the file is open now, and the next copy is of a new one
            yield item
