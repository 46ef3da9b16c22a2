"""Write a version's full weights to the disk now and then or after damage, and free their memory during a pause.

`chain/recovery.py` decides when a copy is due. A keyframe is a version that newcomers can download in full.

Newcomers get keyframes from fewer nodes than deltas: from the leader, the standby, relays, other newcomers, and the workers
whose hourly copy is that version. A learner keeps reading its copy and the deltas since, to find damage while it still has
the head in memory.
"""

import asyncio

from p2prl.core.context import NodeContext
from p2prl.errors import P2prlError
from p2prl.planning.resources import COPY_EVERY_S
from p2prl.records import Hash, Version
from p2prl.versions.chain.publish_plan import has_keyframe
from p2prl.versions.chain.recovery import is_copy_urgent, next_copy
from p2prl.versions.chain.retention import Garbage
from p2prl.versions.store import Versions
from p2prl.versions.sync.weights import WeightsFetcher

NOTICE = "copy_failed"
PAUSED_POLL_S = 2.0  # enough for a version that was under way to become the head, or to be given up
KEYFRAME_POLL_S = 5.0
DAMAGE_NOTICE = "weights_corrupt"
SCRUB_S = 60.0  # between two passes over the files
SCRUB_BYTES_PER_S = 5e6


class FullCopies:
    def __init__(self, context: NodeContext, versions: Versions, weights: WeightsFetcher) -> None:
        self._context = context
        self._versions = versions
        self._weights = weights
        self._copied_at = context.now()  # in the future after a copy that was written ahead of its time
        self._root: Version | None = None  # the copy that the head was last found to follow from
        self._moved = asyncio.Event()
        versions.subscribe(lambda _: self._moved.set())

    async def run(self) -> None:
        """With each new head, write the copies that are due."""
        log = self._context.log
        while True:
            await self._moved.wait()
            self._moved.clear()
            try:
                while (version := self._due()) is not None:
                    await self._weights.save(version)
                    self._count_copy()
                log.clear(NOTICE)
            except P2prlError as error:  # no version is lost, as its deltas stay
                fix = "free some disk space and check the disk; the node tries again with each version"
                log.notice(NOTICE, f"a full copy of the weights can't be written: {error}", fix)

    def _due(self) -> Version | None:
        versions = self._versions
        head = versions.head
        manifest = versions.manifest(versions.head_id)
        if manifest is None or self._context.pause.disk_full:
            return None
        lasting = versions.pins().lasting
        recoveries = versions.rebuild_plans(head, *lasting)
        recovery = recoveries.get(head)
        if recovery is not None and recovery.root != self._root:  # such as a keyframe that was downloaded
            self._root = recovery.root
            self._count_copy()
        unsaved = {version for version, each in recoveries.items() if each.deltas}
        due = next_copy(
            head,
            is_keyframe=has_keyframe(manifest),
            is_urgent=is_copy_urgent(recovery, versions.max_bytes, versions.budget_bytes),
            since_copy_s=self._context.now() - self._copied_at,
            lasting=[version for version in lasting if version in unsaved],
        )
        return None if due == head and not self._needs_saving(head) else due

    def _count_copy(self) -> None:
        self._copied_at = max(self._copied_at, self._context.now())

    def _needs_saving(self, version: Version) -> bool:
        files = self._versions.files
        return files.is_in_memory(version.hash) and not files.is_saved(version.hash)

    async def free_during_pauses(self) -> None:
        """Free the versions in memory while the node is paused.

        Rebuilding from deltas can take minutes. So the head and the newest keyframe stay until the disk's budget allows a
        copy, unless RAM is scarce.
        """
        pause = self._context.pause
        versions = self._versions
        while True:
            await pause.until(is_paused=True)
            kept = () if versions.files.memory.is_scarce and not self._may_save_ahead() else self._unsaved()
            with versions.reading(*kept):
                versions.free_unread()
            await asyncio.sleep(PAUSED_POLL_S)
            if pause.current is not None and not versions.is_applying:
                await self._save_ahead()

    def _unsaved(self) -> list[Version]:
        return list(filter(self._needs_saving, (self._versions.head, self._newest_keyframe())))

    def _may_save_ahead(self) -> bool:
        return self._context.now() >= self._copied_at and not self._context.pause.disk_full

    async def _save_ahead(self) -> None:
        """Write the next regular copy now, unless the last one was written ahead of its time too."""
        if self._may_save_ahead() and (unsaved := self._unsaved()):
            self._copied_at += COPY_EVERY_S
            await self._save(*unsaved)

    async def scrub(self) -> None:
        """Read the files that would rebuild the head after a crash, while memory can still replace them."""
        context = self._context
        versions = self._versions
        while True:
            await asyncio.sleep(SCRUB_S)
            head = versions.head
            if not context.can_learn or not self._needs_saving(head):  # a worker's versions are the learners' too
                continue
            if (recovery := versions.rebuild_plans(head).get(head)) is None:
                continue
            for delta in recovery.deltas:
                await self._scrub_file(delta.content_hash, delta.content_bytes, is_state=False)
            if recovery.root.hash != versions.base.hash:
                await self._scrub_file(recovery.root.hash, versions.max_bytes, is_state=True)

    async def _scrub_file(self, name: Hash, num_bytes: int, *, is_state: bool) -> None:
        versions = self._versions
        files = versions.files
        await self._context.pause.until(is_paused=False)
        if await asyncio.to_thread(files.is_damaged, name, is_state=is_state):
            text = "a file of weights was damaged on this disk, so the newest version is written in full"
            self._context.log.notice(DAMAGE_NOTICE, text, "check the disk; a restart clears this notice")
            await versions.wait_for_weights()
            head = versions.head
            await self._save(head)
            if files.is_saved(head.hash):  # until then it stays, in case only the reading has failed
                names = frozenset({name})
                garbage = Garbage(names, frozenset()) if is_state else Garbage(frozenset(), names)
                await asyncio.to_thread(files.collect, garbage)
        await asyncio.sleep(num_bytes / SCRUB_BYTES_PER_S)

    async def save_before_stop(self) -> None:
        """Write the newest version, so that neither the next start nor an export has to rebuild it."""
        await self._weights.finish_applying()
        versions = self._versions
        # The stop may have come after the head was patched into the next version, and before that was adopted.
        built = (name for name, known in versions.known.items() if versions.has_state(known.manifest.version))
        newest = versions.tree.link(versions.tree.best((versions.head_id, *built))).version
        await self._save(newest, self._newest_keyframe())

    async def _save(self, *wanted: Version) -> None:
        try:
            for version in filter(self._needs_saving, wanted):
                await self._weights.save(version)
        except P2prlError as error:
            self._context.log.warning("a version will have to be rebuilt from deltas", why=str(error)[:200])

    def _newest_keyframe(self) -> Version:
        keyframes = (manifest.version for _, manifest in self._versions.history() if has_keyframe(manifest))
        return next(keyframes, self._versions.base)

    async def restore_keyframes(self) -> None:
        """Rebuild the newest keyframe if a crash or a pause took it out of memory: a newcomer may have no other way in."""
        versions = self._versions
        tried: Version | None = None  # only once, since there may be no room to keep it
        while True:
            await asyncio.sleep(KEYFRAME_POLL_S)
            if self._context.pause.current is not None:
                tried = None
                continue
            keyframe = self._newest_keyframe()
            if keyframe == tried or versions.has_state(keyframe):
                continue
            if self._weights.keeps_history and versions.has_state(versions.head):
                tried = keyframe
                try:
                    await self._weights.rebuild(keyframe)
                except P2prlError as error:
                    self._context.log.debug("the newest keyframe can't be rebuilt", why=str(error)[:200])
