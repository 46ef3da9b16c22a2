"""Fetch the weights of a version by the cheapest path, rebuild old ones, repair damaged files, and delete old files.

A state is a file with full weights. A content is a downloadable file: a delta, or a keyframe (a published state).
A source is a content with the version that it gives, and a path is a sequence of sources.

A state is used only when its hash is the version's. When a content has the right hash and gives a wrong state, its
publisher is blamed and the content is never used again. When a path fails, the next cheapest is tried, also after an
interruption; a partial file reduces the cost of its path. Large files are read and written in threads, without torch.

A worker patches the head's state into the next one, so that it holds a single copy of the weights in memory.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from typing import NoReturn

from blake3 import blake3

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, PeerError, Unreachable
from p2prl.records import Hash, Manifest, Version
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.tasks import TaskSet
from p2prl.step_records import StepReport
from p2prl.versions.chain import download_plan, publish_plan, retention
from p2prl.versions.chain.download_plan import WeightSource
from p2prl.versions.chain.recovery import Recovery
from p2prl.versions.store import Versions
from p2prl.versions.sync.applier import Applier
from p2prl.versions.sync.serve import ServedFiles
from p2prl.versions.transfer.piece_scheduler import PATIENCE_S
from p2prl.versions.transfer.transfer import DownloadContext, Options, fetch
from p2prl.versions.weight_files import why_content_invalid, why_state_invalid

Holders = Callable[[], Sequence[str]]

MAX_PATHS = 8  # paths tried for one version
MAX_FETCHES = 4  # contents downloaded at once
MAX_BAD = 4096
UNSERVED_S = 60.0  # for which no path uses a content that no peer served
OLD_S = 1.0  # until a content of an earlier version is given up, when all peers have said that they lack it
LEG_S = 60.0  # download time after which a node adopts the version that it has reached
MIN_TIMED_S = 2.0  # a shorter download says little about the connection
READERS_S = 60.0  # for which a worker waits for the readers of the head's state, before it takes a second copy
POLL_S = 0.05
RELAY_STATES = retention.KEEP_KEYFRAMES + 2  # with the head and the next version
MAX_STATES = 4  # size limit of a path, in states; an honest path is a keyframe and at most as many bytes of deltas


class WeightsFetcher:
    def __init__(
        self, context: NodeContext, versions: Versions, is_validator: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_validator` tells whether this node leads or stands by."""
        self._context = context
        self._is_validator = is_validator
        self._versions = versions
        self._files = versions.files
        self._max_path_bytes = MAX_STATES * versions.max_bytes
        self._bad = BoundedDict[download_plan.SourceId, None](MAX_BAD)  # sources that gave a wrong result
        self._unserved: dict[Hash, float] = {}  # contents that no peer served lately, and until when they are avoided
        self._in_progress: frozenset[Hash] = frozenset()  # contents that are being downloaded or applied
        self._publishing = Counter[Hash]()  # contents of our own step, until it is the head
        self._applying = TaskSet()  # threads, which outlive a cancellation
        self._bytes_per_s = 0.0  # of the last download; 0: it was quick
        self.served = ServedFiles(context, versions)
        base_path = versions.state_path(versions.base)
        self._applier = Applier(versions.files, versions.base, base_path, self._refuse, self.served.made)
        self._download_context = DownloadContext(
            clock=context.clock, blame=context.log.blame, partials=self.served.partials, running=versions.transfers
        )

    @property
    def keeps_history(self) -> bool:
        """Whether this node needs older states: to make deltas, serve keyframes, evaluate or audit.

        A relay may be the only peer online, and a keyframe the only way in for a member that returns. Without room
        for keyframes in memory, keeping them would send most versions through the disk.
        """
        has_room = self._files.memory.budget_bytes >= RELAY_STATES * self._versions.max_bytes
        is_relay = self._context.config.node.role == "relay"
        return self._versions.audits or self._is_validator() or (is_relay and has_room)

    # -- fetching ---------------------------------------------------------------------------------------------------

    def plan(self, target: Version, unserved: frozenset[Hash] = frozenset()) -> download_plan.Path | None:
        """Return the cheapest path from the files here. Contents in `unserved` are not used."""
        held = self._files.held
        sources = download_plan.sources_of(self._versions.manifests())
        states = {*held.states, *held.memory, self._versions.base.hash}
        contents = held.contents.keys()
        start = self._versions.base.step
        return download_plan.cheapest_path(
            target, sources, states, contents, unserved, self._bad.keys(), held.parts, start
        )

    async def obtain(
        self, target: Version, holders: Holders, first_peer: str = "", *, replaces_head: bool = False
    ) -> None:
        """Fetch and build a version's weights, taking small files from `first_peer`. Raises the last path's PeerError.

        With `replaces_head`, the head's state may be used up, also by an attempt that fails.
        """
        failures: list[PeerError] = []
        if self._served_path(target) is None:
            self._unserved.clear()  # perhaps it was our network that failed
        while len(failures) < MAX_PATHS and (path := self._served_path(target)) is not None:
            if failures:
                self._context.log.blame(failures[-1])  # the caller handles the last failure
            if path.num_bytes > self._max_path_bytes:  # all other paths are longer
                what = f"the cheapest path to version {target} has {path.num_bytes} bytes"
                failures.append(Unreachable(f"{what}, more than {MAX_STATES} times the size of a state"))
                break
            try:
                await self._walk(path, holders, "" if failures else first_peer, replaces_head)
                return
            except PeerError as error:
                self._context.measures.not_applied(error.code)
                failures.append(error)
        raise failures[-1] if failures else Unreachable(f"there is no path to version {target} from the files here")

    def _served_path(self, target: Version) -> download_plan.Path | None:
        """Return the cheapest path without the contents that no peer served lately.

        Peers delete the oldest deltas first, so where one is gone, those of earlier versions are tried only as a last resort.
        """
        now = self._context.now()
        self._unserved = {name: until for name, until in self._unserved.items() if now < until}
        if not self._unserved:
            return self.plan(target)
        deltas = {c.content_hash: m.version.step for m in self._versions.manifests() for c in m.contents if c.base}
        last = max((deltas.get(name, 0) for name in self._unserved), default=0)
        older = {name for name, step in deltas.items() if step <= last and not self._files.has_content(name)}
        unserved = frozenset(self._unserved)
        return self.plan(target, unserved | older) or self.plan(target, unserved)

    async def _walk(self, path: download_plan.Path, holders: Holders, first_peer: str, replaces_head: bool) -> None:
        sources = path.sources
        base = path.base
        self._in_progress = frozenset(source.content.content_hash for source in sources)
        try:
            with self._versions.reading(*([base] if base else []), *(source.version for source in sources)):
                began = self._context.now()
                await self._fetch(sources, holders, first_peer)
                took_s = self._context.now() - began
                self._bytes_per_s = path.num_bytes / took_s if took_s >= MIN_TIMED_S else 0.0
                with self._versions.applying():
                    await self._build(base, sources, replaces_head)
        finally:
            for name in self._in_progress:  # also files that were completed during a cancellation
                self._files.found_content(name)
            self._in_progress = frozenset()

    async def _build(self, base: Version | None, sources: Sequence[WeightSource], replaces_head: bool) -> None:
        if sources and base is None:
            await asyncio.to_thread(self._install_keyframe, sources[0])
            base = sources[0].version
            sources = sources[1:]
        if sources:
            assert base is not None, "a path begins at a state or a keyframe"
            if replaces_head and await self._may_patch(base, sources):
                await self._apply(base, sources, self._files.restage(base.hash), is_in_place=True)
            else:
                if replaces_head and not self.keeps_history:  # such as after a downloaded keyframe
                    self._versions.free_unread()
                await self._apply(base, sources, self._files.stage(self._versions.max_bytes))

    async def _may_patch(self, base: Version, sources: Sequence[WeightSource]) -> bool:
        """Wait until only this path needs the state of `base`; return whether it may be changed in place."""
        if self.keeps_history:
            return False
        num_own = 1 + sum(source.version.hash == base.hash for source in sources)  # pins, by `_walk`
        deadline = self._context.now() + READERS_S
        while self._files.is_in_memory(base.hash) and self._context.now() < deadline:
            if self._versions.in_use[base.hash] <= num_own:
                return True
            await asyncio.sleep(POLL_S)
        return False

    async def _fetch(self, sources: Sequence[WeightSource], holders: Holders, first_peer: str = "") -> None:
        context = self._context
        gate = asyncio.Semaphore(MAX_FETCHES)

        async def fetch_one(source: WeightSource) -> None:
            name = source.content.content_hash
            seed = int.from_bytes(blake3(context.me.encode() + name).digest(length=8))  # repeatable in simulations
            try:
                async with gate:
                    options = Options(seed, PATIENCE_S if source.version == sources[-1].version else OLD_S, first_peer)
                    await fetch(
                        context.transport,
                        source.content,
                        holders,
                        context.home.blobs,
                        options=options,
                        node=self._download_context,
                    )
                self._files.found_content(name)
            except PeerError:
                self._unserved[name] = context.now() + UNSERVED_S
                raise
            finally:
                self._files.found_part(name)

        # Steps that change nothing share a content.
        wanted = {source.content.content_hash: source for source in sources}
        missing = [source for name, source in wanted.items() if not self._files.has_content(name)]
        tasks = [asyncio.create_task(fetch_one(source), name=f"fetch {source.version}") for source in missing]
        try:
            await asyncio.gather(*tasks)
        finally:
            await end_tasks(tasks)

    async def rebuild(self, target: Version) -> None:
        """Build an old version from the files here, also while a new one is fetched. Raises P2prlError."""
        path = self.plan(target)
        if path is None or path.num_bytes or path.base is None:
            raise Unreachable(f"version {target} can't be rebuilt from the files here")
        if path.sources:
            with self._versions.reading(path.base, *(source.version for source in path.sources)):
                await self._apply(path.base, path.sources, self._files.stage(self._versions.max_bytes))

    async def save(self, target: Version) -> None:
        """Write a version's full weights to the disk, from memory or else from its deltas. Raises P2prlError."""
        with self._versions.reading(target):
            if self._files.is_in_memory(target.hash):
                await asyncio.to_thread(self._files.save_state, target.hash)
                return
            path = self.plan(target)
            if path is None or path.num_bytes or path.base is None:
                raise Unreachable(f"version {target} can't be rebuilt from the files here")
            if path.sources:
                with self._versions.reading(path.base):
                    await self._apply(path.base, path.sources, self._files.staged_state())

    async def make_durable(self, version: Version) -> None:
        """Make sure that a version, whose manifest and weights are here, survives a power cut. Raises StoreError."""
        versions = self._versions
        files = self._files
        recovery = versions.rebuild_plans(version).get(version)

        def write_and_sync() -> None:
            is_whole = recovery is not None and all(path.exists() for path in self._paths_of(recovery))
            if not is_whole and files.is_in_memory(version.hash):
                files.forget_missing()  # the cache may be deleted at any time
                files.save_state(version.hash)
            versions.table.sync()

        with versions.reading(version):
            await asyncio.to_thread(write_and_sync)

    def _paths_of(self, recovery: Recovery) -> Iterator[Path]:
        if recovery.root.hash != self._versions.base.hash:
            yield self._files.saved_path(recovery.root.hash)
        for delta in recovery.deltas:
            yield self._files.content_path(delta.content_hash)

    def next_stop(self, target: Version) -> Version:
        """Return `target`, or on a slow connection the version on the way there that takes about LEG_S to download."""
        path = self._served_path(target) if self._bytes_per_s else None
        if path is None or path.num_bytes <= self._bytes_per_s * LEG_S:
            return target
        num_bytes = 0
        for source in path.sources:
            num_bytes += 0 if self._files.has_content(source.content.content_hash) else source.content.content_bytes
            if num_bytes >= self._bytes_per_s * LEG_S:
                return source.version
        return target

    async def mend(self, holders: Holders) -> None:
        """Fetch damaged files again, from holders that have them."""
        for name in tuple(self.served.lost):
            sources = download_plan.sources_of(self._versions.manifests()).values()
            source = next(
                (source for of_version in sources for source in of_version if source.content.content_hash == name), None
            )
            try:
                if source is not None and source.content.kind == publish_plan.KEYFRAME:
                    await self.obtain(source.version, holders)
                elif source is not None:
                    await self._fetch([source], holders)
                self.served.lost.discard(name)
            except PeerError as error:
                self._context.log.debug("can't fetch a damaged file again yet", why=str(error)[:200])

    # -- in threads -------------------------------------------------------------------------------------------------

    def _install_keyframe(self, source: WeightSource) -> None:
        """Check a keyframe and make it the state file."""
        content = source.content
        path = self._files.content_path(source.content.content_hash)
        why = why_state_invalid(path, source.version.hash)
        if why and why_content_invalid(path, content.content_hash):
            self._files.drop_content(content.content_hash)
            raise Unreachable(
                f"the keyframe of version {source.version} was lost or damaged here and is downloaded again"
            )
        if why:
            self._refuse(source, why)
        self._files.add_state(path, source.version.hash)
        self._files.found_content(content.content_hash)  # unlists it, since the file was moved
        self.served.is_keyframe(content.content_hash, source.version.hash)

    async def _apply(
        self, base: Version, sources: Sequence[WeightSource], staged: Path, *, is_in_place: bool = False
    ) -> None:
        began = self._context.now()
        is_over = Event()
        work = partial(self._applier.patch, staged) if is_in_place else partial(self._applier.apply, staged, base)
        thread = self._applying.start(asyncio.to_thread(work, sources, lambda: not is_over.is_set()), "apply")
        thread.add_done_callback(lambda done: done.cancelled() or done.exception())  # read, even after a cancellation
        try:
            await asyncio.shield(thread)  # only the thread frees `staged`, so it must run
        finally:
            is_over.set()
        self._context.measures.applied(self._context.now() - began)

    async def finish_applying(self) -> None:
        """Wait for the threads of cancelled calls, which may yet leave a state."""
        if self._applying:
            await asyncio.wait(self._applying)

    def _refuse(self, source: WeightSource, why: str) -> NoReturn:
        """Blame the publisher: the file has the right hash and gives the wrong weights. Raises BadRecord."""
        self._bad[source.id] = None
        if not self._is_needed_elsewhere(source.content.content_hash):
            self._files.drop_content(source.content.content_hash)
        text = f"the {source.content.kind} of version {source.version} is wrong ({why[:120]})"
        raise BadRecord(text, peer=source.learner)

    def _is_needed_elsewhere(self, content_hash: Hash) -> bool:
        """Whether another version needs this file too. If so, a false manifest must not make us delete it."""
        sources = download_plan.sources_of(self._versions.manifests()).values()
        others = (
            source for of_version in sources for source in of_version if source.content.content_hash == content_hash
        )
        is_state = publish_plan.KEYFRAME, True  # a keyframe that is here already as the state
        return any(
            source.id not in self._bad and (source.content.kind, self._files.has_state(source.version.hash)) != is_state
            for source in others
        )

    # -- our own files, and old files -------------------------------------------------------------------------------

    @contextmanager
    def publishing(self, report: StepReport) -> Iterator[None]:
        """Register the contents of our own step, and keep them during the block."""
        names = [content.content_hash for content in report.contents]
        for content in report.contents:
            if content.kind == publish_plan.KEYFRAME:
                self.served.is_keyframe(content.content_hash, report.version.hash)
            else:
                self._files.found_content(content.content_hash)
        self._publishing.update(names)
        try:
            yield
        finally:
            self._publishing -= Counter(names)

    def discard(self, report: StepReport) -> None:
        """Delete the files of a step that did not become a version, except files that a known version needs."""
        known = self._versions.manifests()
        if all(manifest.version.hash != report.version.hash for manifest in known):
            self._files.drop_state(report.version.hash)
        named = {content.content_hash for manifest in known for content in manifest.contents}
        for content in report.contents:
            if content.content_hash not in named:
                self._files.drop_content(content.content_hash)

    async def collect(self) -> None:
        """Delete files that neither this node nor slower peers need. Not for use while a version is fetched."""
        context = self._context
        versions = self._versions
        history = [manifest for _, manifest in versions.history()]
        floor = versions.head.step - context.recipe.learner.max_age
        pending = [m for m in versions.side_manifests() if m.version.step >= floor]  # one may be the next head
        pins = versions.pins()
        if (preferred := pins.preferred) and not versions.has_state(preferred) and (path := self.plan(preferred)):
            wanted = {source.version for source in path.sources}  # its download goes on between new heads
            pending += [manifest for manifest in history if manifest.version in wanted]
        rules = retention.RetentionRules(
            context.recipe.learner.max_age,
            versions.budget_bytes,
            states=frozenset((*versions.in_use, *pins.states)),
            contents=self._in_progress.union(self._publishing),
            pulled=versions.uploads.now(context.now()),
            audits=versions.audits,
            base=versions.base.hash,
            recoverable=pins.recoverable,
            keeps_history=self.keeps_history,
            keeps_spare=context.can_learn,
            memory_budget=self._files.memory.budget_bytes,
        )
        # `unread` files may belong to another release.
        garbage = retention.find_garbage(history, self._files.held, rules, pending).without(versions.unread)
        named = {content.content_hash for manifest in (*history, *pending) for content in manifest.contents}
        self.served.forget_all_but(named.union(self._publishing))
        await asyncio.to_thread(self._drop, garbage, pending)

    def _drop(self, garbage: retention.Garbage, pending: Sequence[Manifest]) -> None:
        """Delete garbage, and all partial files except those of `pending` versions, whose download may go on."""
        self._files.collect(garbage)
        named = {content.content_hash for manifest in pending for content in manifest.contents}
        self._files.drop_parts((named | self._versions.unread) - garbage.parts)
