"""Find the cheapest downloads that lead to a version. Pure.

A state is a file with a version's full weights. A content is a downloadable file: a delta from another version, or an
keyframe (a published state). Each content of a version is a source for it. A path begins at a state on disk or at an
keyframe, and each source begins where the one before ended.
"""

import heapq
import itertools
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec

from p2prl.records import Content, Hash, Manifest, Version
from p2prl.versions.chain.publish_plan import KEYFRAME, changes_nothing
from p2prl.versions.chain.retention import KEEP_KEYFRAMES

SourceId = tuple[Hash, Hash, bytes]


class WeightSource(msgspec.Struct, frozen=True):
    """A content, the version that it gives, and who published it."""

    version: Version
    content: Content
    learner: str

    @property
    def id(self) -> SourceId:
        """Identify the source. One content is several sources if it serves several versions or bases."""
        base = self.content.base
        return self.content.content_hash, self.version.hash, b"" if base is None else base.hash


class Path(msgspec.Struct, frozen=True):
    """Sources that lead from `base`, a state on the disk, to a version; without `base` the first one is a keyframe.

    `num_bytes` are to be downloaded.
    """

    base: Version | None
    sources: tuple[WeightSource, ...]
    num_bytes: int


def sources_of(manifests: Iterable[Manifest]) -> dict[Version, tuple[WeightSource, ...]]:
    """Return all sources by the version that they give."""
    by_version: dict[Version, tuple[WeightSource, ...]] = {}
    for manifest in manifests:
        sources = (WeightSource(manifest.version, content, manifest.learner) for content in manifest.contents)
        by_version[manifest.version] = (*by_version.get(manifest.version, ()), *sources)
    return by_version


def cheapest_path(
    target: Version,
    sources: Mapping[Version, Sequence[WeightSource]],
    states: AbstractSet[Hash],
    contents: AbstractSet[Hash] = frozenset(),
    unserved: AbstractSet[Hash] = frozenset(),
    bad_sources: AbstractSet[SourceId] = frozenset(),
    parts: Mapping[Hash, int] = {},
    start: int = 0,
) -> Path | None:
    """Return the path with the fewest bytes, then the fewest sources; None when there is none.

    `states`, `contents` and `parts` (bytes of partial downloads) are on the disk. `unserved` contents (no peer served
    them lately) and `bad_sources` (they gave weights with another hash) are not used.
    Dijkstra's algorithm, from the target back.

    A node that has only the base, at step `start`, takes a keyframe when two keyframes are newer, since other nodes have
    deleted the old deltas (see `find_garbage`). This does not apply to a path from a later state, as peers keep the deltas
    that follow a recent download.
    """
    tie_breaker = itertools.count()
    # Entries: bytes, number of sources, tie breaker, version, sources from there to the target, keyframes passed, and whether
    # peers have probably deleted one of these sources.
    queue: list[tuple] = [(0, 0, next(tie_breaker), target, (), 0, False)]
    done = set[Version]()
    last_resort = None
    while queue:
        num_bytes, num_sources, _, version, linked, num_keyframes, is_deleted = heapq.heappop(queue)
        if version is None or version.hash in states:
            path = Path(version, tuple(_unlinked(linked)), num_bytes)
            if version is None or version.step > start or not is_deleted:
                return path
            last_resort = last_resort or path
        if version in done:
            continue
        done.add(version)
        version_sources = sources.get(version, ())
        num_newer = num_keyframes + any(source.content.kind == KEYFRAME for source in version_sources)
        for source in version_sources:
            content = source.content
            name = source.content.content_hash
            if changes_nothing(content, version):
                heapq.heappush(
                    queue, (num_bytes, num_sources, next(tie_breaker), content.base, linked, num_newer, is_deleted)
                )
                continue
            if name in unserved or source.id in bad_sources:
                continue
            is_here = name in contents or name in parts
            cost = 0 if name in contents else max(1, content.content_bytes - parts.get(name, 0))
            is_gone = is_deleted or (num_keyframes >= KEEP_KEYFRAMES and not is_here)
            entry = (
                num_bytes + cost,
                num_sources + 1,
                next(tie_breaker),
                content.base,
                (source, linked),
                num_newer,
                is_gone,
            )
            heapq.heappush(queue, entry)
    return last_resort


def _unlinked(linked: tuple) -> Iterable[WeightSource]:
    """Yield the sources of a linked list of (source, tail) pairs."""
    while linked:
        source, linked = linked
        yield source
