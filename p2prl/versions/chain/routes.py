"""Choose the cheapest way to get a version, the contents to publish with the next one, and the files to delete. Pure.

A state is a file with a version's full weights. It is named by its hash, so versions with the same weights share it. A
content is a downloadable file: an anchor (a published state), or a delta from another version. Each content of a version is
a source for it.

A path begins at a state on the disk or at an anchor, and each source begins where the one before ended. The
head's state and files in use are never garbage; everything else that is kept fits the budget. A manifest is checked before
its contents are downloaded.
"""

import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec

from p2prl.errors import BadRecord
from p2prl.records import Content, Hash, Manifest, Version
from p2prl.versions.chain.contents import check_content
from p2prl.versions.chain.tree import BASE_ID

ANCHOR = "anchor"
DELTA = "delta"
MAX_VERSION_BYTES = 2**40
ANCHOR_SHARE = 0.25  # of a state's bytes: when the deltas since the last anchor are larger, the next anchor is due
ANCHOR_EVERY = 256  # versions at most, however small their deltas
CUMULATIVE_EVERY = 16  # every so many versions after an anchor, a delta from that anchor is published too
KEEP_ANCHORS = 2
KEEP_PULLED = 4  # more anchors that are kept because peers are downloading them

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
    """Sources that lead from `base`, a state on the disk, to a version; without `base` the first one is an anchor.

    `num_bytes` are to be downloaded.
    """

    base: Version | None
    sources: tuple[WeightSource, ...]
    num_bytes: int


class NextContents(msgspec.Struct, frozen=True):
    """Contents that the learner publishes with a version: deltas from `bases`, the parent first, and maybe an anchor."""

    bases: tuple[Version, ...]
    anchor: bool


class DiskUsage(msgspec.Struct, frozen=True):
    """Bytes on the disk by name: states, contents, and `parts` of contents whose download has not ended."""

    states: Mapping[Hash, int]
    contents: Mapping[Hash, int]
    parts: Mapping[Hash, int] = {}


class Garbage(msgspec.Struct, frozen=True):
    states: frozenset[Hash]
    contents: frozenset[Hash]
    parts: frozenset[Hash] = frozenset()

    def without(self, spared: AbstractSet[Hash]) -> "Garbage":
        return Garbage(self.states - spared, self.contents - spared, self.parts - spared)


def check(manifest: Manifest, max_bytes: int = MAX_VERSION_BYTES) -> None:
    """Raise BadRecord for contents that contradict themselves, or have more than `max_bytes` each."""
    learner = manifest.learner
    name = f"the manifest of version {manifest.version}"
    for content in manifest.contents:
        if content.kind not in (ANCHOR, DELTA) or (content.base is None) != (content.kind == ANCHOR):
            raise BadRecord(f"{name} has a content that is neither an anchor nor a delta from a version", peer=learner)
        if content.base is not None and content.base.step >= manifest.version.step:
            raise BadRecord(f"{name} has a delta from {content.base}, which is not before it", peer=learner)
        try:
            check_content(content, max_bytes)
        except BadRecord as error:
            raise BadRecord(f"{name} announces {error}", peer=learner) from None
    if len({content.content_hash for content in manifest.contents}) != len(manifest.contents):
        raise BadRecord(f"{name} lists one content twice", peer=learner)


def has_anchor(manifest: Manifest) -> bool:
    return any(content.kind == ANCHOR for content in manifest.contents)


# -- the cheapest path ----------------------------------------------------------------------------------------------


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
    without: AbstractSet[Hash] = frozenset(),
    wrong: AbstractSet[SourceId] = frozenset(),
    parts: Mapping[Hash, int] = {},
    start: int = 0,
) -> Path | None:
    """Return the path with the fewest bytes, then the fewest sources; None when there is none.

    `states`, `contents` and so many bytes of `parts` are on the disk. Contents in `without` (no peer served them lately)
    and sources in `wrong` are not used. Dijkstra's algorithm, from the target back.

    A node that has only the base, at step `start`, takes an anchor when two anchors are newer, since other nodes have
    deleted the old deltas (see `find_garbage`). They keep the deltas since a state that it downloaded lately.
    """
    tie_breaker = itertools.count()
    queue: list[tuple] = [(0, 0, next(tie_breaker), target, (), 0, False)]
    done = set[Version]()
    last_resort = None
    while queue:
        num_bytes, num_sources, _, version, linked, num_anchors, is_deleted = heapq.heappop(queue)
        if version is None or version.hash in states:
            path = Path(version, tuple(_unlinked(linked)), num_bytes)
            if version is None or version.step > start or not is_deleted:
                return path
            last_resort = last_resort or path
        if version in done:
            continue
        done.add(version)
        version_sources = sources.get(version, ())
        num_newer = num_anchors + any(source.content.kind == ANCHOR for source in version_sources)
        for source in version_sources:
            content = source.content
            name = source.content.content_hash
            if name in without or source.id in wrong:
                continue
            is_here = name in contents or name in parts
            cost = 0 if name in contents else max(1, content.content_bytes - parts.get(name, 0))
            is_gone = is_deleted or (num_anchors >= KEEP_ANCHORS and not is_here)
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


# -- what to publish ------------------------------------------------------------------------------------------------


def to_publish(chain: Iterable[Manifest], base: Version, state_bytes: int) -> NextContents:
    """Return the contents of the version after `chain`, which has the newest manifest first, down to version 0, the `base`.

    Version 0 counts as an anchor, since every node has it. An anchor is due when `chain` ends before the last one.
    """
    parent = base
    anchor = base
    since_bytes = 0
    num_since = 0
    for manifest in chain:
        parent = manifest.version if num_since == 0 else parent
        anchor = manifest.version
        if has_anchor(manifest):
            break
        since_bytes += manifest.contents[0].content_bytes
        num_since += 1
    else:
        if anchor.step > base.step + 1:
            return NextContents((parent,), anchor=True)
        anchor = base
    if since_bytes > ANCHOR_SHARE * state_bytes or num_since >= ANCHOR_EVERY:
        return NextContents((parent,), anchor=True)
    is_cumulative = (num_since + 1) % CUMULATIVE_EVERY == 0
    return NextContents((parent, anchor) if is_cumulative else (parent,), anchor=False)


# -- what to delete -------------------------------------------------------------------------------------------------


class RetentionRules(msgspec.Struct, frozen=True):
    """`max_age` in versions is the recipe's, `budget` in bytes the owner's.

    `states` are being read, `contents` are being downloaded or applied, and peers are downloading `pulled` from us.
    `audits`: this node audits rollouts, or may have to at any moment.
    """

    max_age: int
    budget: int
    states: frozenset[Hash] = frozenset()
    contents: frozenset[Hash] = frozenset()
    pulled: frozenset[Hash] = frozenset()
    audits: bool = False


Rank = tuple[int, int]  # importance and step: the lowest goes first when the budget is too small
# Importance, lowest first: states cached for audits, old files, the files that audits rebuild from, files that peers need,
# partial downloads, and files that are never deleted.
AUDITED, OLD, ROOT, PULLED, PART, ALWAYS = range(6)
NUM_RECENT = 4  # versions under which most audited groups were sampled


def find_garbage(
    chain: Iterable[Manifest], held: DiskUsage, needs: RetentionRules, beside: Sequence[Manifest] = ()
) -> Garbage:
    """Return the files to delete. `chain` is the head's, the newest first; `beside` are other manifests.

    These are kept, the most important first:

    * the head's state, and files in use;
    * downloads for versions beside the chain, as one may be the next head;
    * an anchor that peers are downloading from us, or else the newest one, and all deltas since then;
    * for audits, one state from before the last `max_age` versions and the deltas since, from which any of them is rebuilt;
    * the newest KEEP_ANCHORS anchors and the deltas since, unless these are larger than a state; deltas of the last
      `max_age` versions; contents and anchors beside the chain;
    * for audits, the states of the last `max_age` versions: the newest few, then evenly spaced ones, so that rebuilding is
      quick.

    When the budget is too small, the oldest of the least important files go first. A peer that never finishes an old anchor
    does not displace the newest one: its anchor is kept only while there is room for it and the deltas since. States that an
    audit has rebuilt for a moment don't displace the files that they were rebuilt from.
    """
    ranks: dict[tuple[str, Hash], Rank] = {}
    on_chain = list(_on_chain(list(chain), held, needs))
    for kind, name, rank in (*_used(needs), *_beside(beside), *on_chain):
        ranks[kind, name] = max(rank, ranks.get((kind, name), rank))
    tables: dict[str, Mapping[Hash, int]] = {"state": held.states, "content": held.contents, "part": held.parts}
    kept = {(kind, name): tables[kind][name] for kind, name in ranks if name in tables[kind]}
    total = sum(kept.values())
    lasting = {name for kind, name, rank in on_chain if kind == "state" and rank[0] >= ROOT}
    temporary_bytes = sum(held.states.get(name, 0) for name in needs.states - lasting) if needs.audits else 0
    for key in sorted(kept, key=lambda key: (ranks[key], key)):
        if total - temporary_bytes * (ranks[key][0] >= ROOT) <= needs.budget or ranks[key][0] == ALWAYS:
            break
        total -= kept.pop(key)
    return Garbage(*(frozenset(name for name in table if (kind, name) not in kept) for kind, table in tables.items()))


def _used(needs: RetentionRules) -> Iterator[tuple[str, Hash, Rank]]:
    for name in needs.states:
        yield "state", name, (ALWAYS, 0)
    for name in needs.contents:
        yield "content", name, (ALWAYS, 0)
        yield "part", name, (ALWAYS, 0)


def _beside(manifests: Iterable[Manifest]) -> Iterator[tuple[str, Hash, Rank]]:
    for manifest in manifests:
        step = manifest.version.step
        for content in manifest.contents:
            yield "content", content.content_hash, (OLD, step)
            yield "part", content.content_hash, (PART, step)
        if has_anchor(manifest):
            yield "state", manifest.version.hash, (OLD, step)


def _on_chain(chain: Sequence[Manifest], held: DiskUsage, needs: RetentionRules) -> Iterator[tuple[str, Hash, Rank]]:
    if not chain:
        return
    yield "state", chain[0].version.hash, (ALWAYS, 0)
    if needs.audits:
        yield from _for_audits(chain, held, needs.max_age)
    state_bytes = max(held.states.values(), default=0)
    delta_bytes_since = list(
        itertools.accumulate((manifest.contents[0].content_bytes for manifest in chain), initial=0)
    )
    pulled = [
        {content.kind for content in manifest.contents if content.content_hash in needs.pulled} for manifest in chain
    ]
    last_pulled = max((number for number, kinds in enumerate(pulled) if kinds), default=-1)
    anchors = [
        number for number, manifest in enumerate(chain) if has_anchor(manifest) and manifest.version.hash in held.states
    ]
    pulled_anchors = [number for number in anchors if ANCHOR in pulled[number]]
    pulled_anchors = [
        n for n in pulled_anchors if n == anchors[0] or 2.5 * state_bytes + delta_bytes_since[n] <= needs.budget
    ][:KEEP_PULLED]
    for number in {*anchors[:KEEP_ANCHORS], *pulled_anchors}:
        version = chain[number].version
        if delta_bytes_since[number] <= state_bytes or number in pulled_anchors:
            yield "state", version.hash, (PULLED if number in (pulled_anchors or anchors[:1]) else OLD, version.step)
    oldest = anchors[KEEP_ANCHORS - 1] if len(anchors) >= KEEP_ANCHORS else len(chain)
    for number, manifest in enumerate(chain):
        step = manifest.version.step
        is_linked = number <= oldest and delta_bytes_since[number] <= state_bytes
        if not is_linked and chain[0].version.step - step > needs.max_age and number > last_pulled:
            return
        rank = (PULLED if number <= last_pulled else OLD) if number else ALWAYS, step
        for content in manifest.contents:
            yield "content", content.content_hash, rank


def _for_audits(chain: Sequence[Manifest], held: DiskUsage, max_age: int) -> Iterator[tuple[str, Hash, Rank]]:
    head_step = chain[0].version.step
    for age, manifest in enumerate(chain[: max_age + 1]):
        step = manifest.version.step
        spacing = head_step + 1 if age < NUM_RECENT else step & -step
        yield "state", manifest.version.hash, (AUDITED, spacing * (head_step + 1) + step)
    ages = [age for age, manifest in enumerate(chain) if manifest.version.hash in held.states]
    if chain[-1].parent_id == BASE_ID:
        ages.append(len(chain))  # the base, which is always here
    root = next((age for age in ages if age >= max_age), max(ages, default=0))
    if root < len(chain):
        yield "state", chain[root].version.hash, (ROOT, chain[root].version.step)
    for manifest in chain[:root]:
        yield "content", manifest.contents[0].content_hash, (ROOT, manifest.version.step)


def rebuildable(manifests: Iterable[Manifest], held: DiskUsage, base: Version) -> set[Hash]:
    """Return the states that are on the disk, or follow from those by deltas on the disk."""
    states = {base.hash, *held.states}
    for manifest in sorted(manifests, key=lambda manifest: manifest.version.step):
        deltas = (content for content in manifest.contents if content.content_hash in held.contents)
        if any(content.base is not None and content.base.hash in states for content in deltas):
            states.add(manifest.version.hash)
    return states
