"""Fetch the weights of a version by the cheapest path, rebuild old ones, repair damaged files, and delete old files.

A state is a file with full weights. A content is a downloadable file: a delta, or an anchor (a published state).
A source is a content with the version that it gives, and a path is a sequence of sources. The head is the newest version.

A state is used only when its hash is the version's. When a content has the right hash and gives a wrong state, its
publisher is blamed and the content is never used again. When a path fails, the next cheapest is tried, also after an
interruption; a partial file reduces the cost of its path. Large files are read and written in threads, without torch.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from threading import Event
from typing import NoReturn

from blake3 import blake3

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, P2prlError, PeerError, StoreError, Unreachable
from p2prl.records import Hash, Manifest, Version
from p2prl.runtime.bounded import BoundedDict
from p2prl.step_records import StepReport
from p2prl.versions.chain import download_plan, publish_plan, retention
from p2prl.versions.chain.download_plan import WeightSource
from p2prl.versions.deltas import delta
from p2prl.versions.store import Versions
from p2prl.versions.sync.serve import ServedFiles
from p2prl.versions.transfer.piece_scheduler import PATIENCE_S
from p2prl.versions.transfer.transfer import DownloadContext, Options, fetch
from p2prl.versions.weight_files import WeightStore, why_content_invalid, why_state_invalid

MAX_REWRITES = 4  # limits the work of one pass, in multiples of all weights: even a small delta can change them all


class Applier:
    """Applies deltas to a state, several in one pass, and finds the cause when that fails. Blocking: call it in a thread.

    Intermediate states are deleted. A damaged file of ours is deleted and no peer is blamed; otherwise `refuse` bars the
    first source that gives a wrong result, and raises BadRecord. `made` is called before a state gets a new file.
    """

    def __init__(
        self,
        files: WeightStore,
        base: Version,
        base_path: Path,
        refuse: Callable[[WeightSource, str], NoReturn],
        made: Callable[[Hash], None],
    ) -> None:
        self._files = files
        self._base = base
        self._base_path = base_path
        self._refuse = refuse
        self._made = made

    def apply(self, base: Version, sources: Sequence[WeightSource], is_wanted: Callable[[], bool]) -> None:
        """Apply all deltas until the result is no longer wanted (`is_wanted`). Raises PeerError or StoreError."""

        def merge(base: Version, sources: Sequence[WeightSource]) -> None:
            try:
                self._merge(base, sources, is_wanted)
            except (BadRecord, StoreError) as error:
                self._find_fault(base, sources, error, is_wanted)

        self._walk(base, self._passes(sources), merge)

    def _state_path(self, version: Version) -> Path:
        return self._base_path if version.hash == self._base.hash else self._files.state_path(version.hash)

    def _merge(self, base: Version, sources: Sequence[WeightSource], is_wanted: Callable[[], bool]) -> None:
        """Apply all deltas in one pass."""
        target = sources[-1].version
        staged = self._files.staged_state()
        paths = [self._files.content_path(source.content.content_hash) for source in sources]
        try:
            delta.apply(self._state_path(base), paths, staged, expected=target.hash, is_wanted=is_wanted)
            self._made(target.hash)
            self._files.add_state(staged, target.hash)
        except OSError as error:
            raise StoreError(f"can't write version {target}: {error.strerror or error}; free some space") from error
        finally:
            staged.unlink(missing_ok=True)

    def _walk(self, base: Version, passes: Iterable[Sequence[WeightSource]], merge: Callable[..., None]) -> None:
        """Make one pass after the other, and delete the states between them."""
        is_between = False
        for sources in passes:
            target = sources[-1].version
            was_here = self._files.has_state(target.hash)
            merge(base, sources)
            if base.hash != target.hash:
                if is_between:
                    self._files.drop_state(base.hash)
                is_between = not was_here
            base = target

    def _passes(self, sources: Sequence[WeightSource]) -> Iterable[Sequence[WeightSource]]:
        begin = 0
        rewrites = 0.0
        for end, source in enumerate(sources):
            more = self._rewrites(source)
            if end > begin and (rewrites + more > MAX_REWRITES or end - begin == delta.MAX_MERGED):
                yield sources[begin:end]
                begin = end
                rewrites = 0.0
            rewrites += more
        yield sources[begin:]

    def _rewrites(self, source: WeightSource) -> float:
        """Share of the weights that a delta claims to change; `delta.apply` refuses one that changes more."""
        try:
            header = delta.read_header(self._files.content_path(source.content.content_hash))
        except (BadRecord, StoreError):
            return 1.0  # applying it will find the cause
        return header.num_changed / max(1, header.num_parameters)

    def _find_fault(
        self, base: Version, sources: Sequence[WeightSource], error: P2prlError, is_wanted: Callable[[], bool]
    ) -> NoReturn:
        """Raise the cause: a lost or damaged file of ours, our disk, or the delta that gives a wrong result."""

        def merge(base: Version, sources: Sequence[WeightSource]) -> None:
            try:
                self._merge(base, sources, is_wanted)
            except BadRecord as why:
                self._refuse(sources[0], str(why))

        damaged = self._drop_damaged(base, sources)
        if damaged:
            raise Unreachable(f"{damaged} was lost or damaged on this disk and is downloaded again")
        if isinstance(error, BadRecord):
            self._walk(base, ([source] for source in sources), merge)
        raise error

    def _drop_damaged(self, base: Version, sources: Sequence[WeightSource]) -> str:
        """Delete the first file whose contents don't match its name, and return a description of it."""
        if why_state_invalid(self._state_path(base), base.hash):
            if base.hash == self._base.hash:
                raise StoreError(f"the model {self._base_path} was changed or damaged; delete it and start again")
            self._files.drop_state(base.hash)
            return f"the state of version {base}"
        for source in sources:
            name = source.content.content_hash
            if why_content_invalid(self._files.content_path(name), name):
                self._files.drop_content(name)
                return f"a delta to version {source.version}"
        return ""


Holders = Callable[[], Sequence[str]]

MAX_PATHS = 8  # paths tried for one version
MAX_FETCHES = 4  # contents downloaded at once
MAX_BAD = 4096
UNSERVED_S = 60.0  # for which no path uses a content that no peer served
OLD_S = 1.0  # until a content of an earlier version is given up, when all peers have said that they lack it
LEG_S = 60.0  # download time after which a node adopts the version that it has reached
MIN_TIMED_S = 2.0  # a shorter download says little about the connection
MAX_STATES = 4  # size limit of a path, in states; an honest path is an anchor and at most as many bytes of deltas


class WeightsFetcher:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._files = versions.files
        self._max_path_bytes = MAX_STATES * versions.max_bytes
        self._bad = BoundedDict[download_plan.SourceId, None](MAX_BAD)  # sources that gave a wrong result
        self._unserved: dict[Hash, float] = {}  # contents that no peer served lately, and until when they are avoided
        self._in_progress: frozenset[Hash] = frozenset()  # contents that are being downloaded or applied
        self._bytes_per_s = 0.0  # of the last download; 0: it was quick
        self.served = ServedFiles(context, versions)
        base_path = versions.state_path(versions.base)
        self._applier = Applier(versions.files, versions.base, base_path, self._refuse, self.served.made)
        self._download_context = DownloadContext(
            clock=context.clock, blame=context.log.blame, partials=self.served.partials, running=versions.transfers
        )

    # -- fetching ---------------------------------------------------------------------------------------------------

    def plan(self, target: Version, unserved: frozenset[Hash] = frozenset()) -> download_plan.Path | None:
        """Return the cheapest path from the files here. Contents in `unserved` are not used."""
        held = self._files.held
        sources = download_plan.sources_of(self._versions.manifests())
        states = {*held.states, self._versions.base.hash}
        contents = held.contents.keys()
        start = self._versions.base.step
        return download_plan.cheapest_path(
            target, sources, states, contents, unserved, self._bad.keys(), held.parts, start
        )

    async def obtain(self, target: Version, holders: Holders, first_peer: str = "") -> None:
        """Fetch and build a version's weights, taking small files from `first_peer`. Raises the last path's PeerError."""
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
                await self._walk(path, holders, "" if failures else first_peer)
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

    async def _walk(self, path: download_plan.Path, holders: Holders, first_peer: str) -> None:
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
                    await self._build(base, sources)
        finally:
            for name in self._in_progress:  # also files that were completed during a cancellation
                self._files.found_content(name)
            self._in_progress = frozenset()

    async def _build(self, base: Version | None, sources: Sequence[WeightSource]) -> None:
        if sources and base is None:
            await asyncio.to_thread(self._install_anchor, sources[0])
            base = sources[0].version
            sources = sources[1:]
        if sources:
            assert base is not None, "a path begins at a state or an anchor"
            await self._apply(base, sources)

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
                await self._apply(path.base, path.sources)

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
                if source is not None and source.content.kind == publish_plan.ANCHOR:
                    await self.obtain(source.version, holders)
                elif source is not None:
                    await self._fetch([source], holders)
                self.served.lost.discard(name)
            except PeerError as error:
                self._context.log.debug("can't fetch a damaged file again yet", why=str(error)[:200])

    # -- in threads -------------------------------------------------------------------------------------------------

    def _install_anchor(self, source: WeightSource) -> None:
        """Check an anchor and make it the state file."""
        content = source.content
        path = self._files.content_path(source.content.content_hash)
        why = why_state_invalid(path, source.version.hash)
        if why and why_content_invalid(path, content.content_hash):
            self._files.drop_content(content.content_hash)
            raise Unreachable(
                f"the anchor of version {source.version} was lost or damaged here and is downloaded again"
            )
        if why:
            self._refuse(source, why)
        self._files.add_state(path, source.version.hash)
        self._files.found_content(content.content_hash)  # unlists it, since the file was moved
        self.served.is_anchor(content.content_hash, source.version.hash)

    async def _apply(self, base: Version, sources: Sequence[WeightSource]) -> None:
        began = self._context.now()
        is_over = Event()
        try:
            await asyncio.to_thread(self._applier.apply, base, sources, lambda: not is_over.is_set())
        finally:
            is_over.set()
        self._context.measures.applied(self._context.now() - began)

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
        is_state = publish_plan.ANCHOR, True  # an anchor that is here already as the state
        return any(
            source.id not in self._bad and (source.content.kind, self._files.has_state(source.version.hash)) != is_state
            for source in others
        )

    # -- our own files, and old files -------------------------------------------------------------------------------

    def register(self, report: StepReport) -> None:
        """Register the files that our learner wrote."""
        self._files.found_state(report.version.hash)
        for content in report.contents:
            if content.kind == publish_plan.ANCHOR:
                self.served.is_anchor(content.content_hash, report.version.hash)
            else:
                self._files.found_content(content.content_hash)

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
            contents=self._in_progress,
            pulled=versions.uploads.now(context.now()),
            audits=context.recipe.sampling.is_verifiable and context.can_learn,
        )
        # `unread` files may belong to another release.
        garbage = retention.find_garbage(history, self._files.held, rules, pending).without(versions.unread)
        named = {content.content_hash for manifest in (*history, *pending) for content in manifest.contents}
        self.served.forget_all_but(named)
        await asyncio.to_thread(self._drop, garbage, pending)

    def _drop(self, garbage: retention.Garbage, pending: Sequence[Manifest]) -> None:
        """Delete garbage, and all partial files except those of `pending` versions, whose download may go on."""
        self._files.collect(garbage)
        named = {content.content_hash for manifest in pending for content in manifest.contents}
        self._files.drop_parts((named | self._versions.unread) - garbage.parts)
