"""Choose the weight files to delete, so that the disk and the memory each fit their budget. Pure.

The chain is the head with its ancestors. Versions on other branches are "beside" the chain.

A state is a file with a version's full weights. A content is a downloadable file: a delta from another version, or an
keyframe (a published state). Files are named by their hash, so versions with the same weights share one.

The head's state, the files on the disk that rebuild it, and files in use are never garbage; everything else that is kept
fits the budget. Learners also need old weights for audits, which score a rollout under the version that sampled it, to
detect forged ones.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec

from p2prl.planning.resources import MEMORY_STATES, NUM_UPCOMING
from p2prl.records import Hash, Manifest, Version
from p2prl.versions.chain.publish_plan import KEYFRAME, has_keyframe
from p2prl.versions.chain.recovery import Recovery, find_recoveries, find_spare
from p2prl.versions.chain.tree import BASE_ID

KEEP_KEYFRAMES = 2
KEEP_PULLED = 4  # more keyframes that are kept because peers are downloading them
OLD_KEYFRAME_ROOM = (
    2.5  # states of budget needed to keep an old keyframe for a peer: it, the head, and room for new deltas
)


class DiskUsage(msgspec.Struct, frozen=True):
    """Bytes on the disk by name: states, contents, and `parts` of contents whose download has not ended.

    `memory` has the states that are in RAM.
    """

    states: Mapping[Hash, int]
    contents: Mapping[Hash, int]
    parts: Mapping[Hash, int] = {}
    memory: Mapping[Hash, int] = {}

    @property
    def state_bytes(self) -> int:
        """The size of a state; 0 while there is none."""
        return max((*self.states.values(), *self.memory.values()), default=0)


class Garbage(msgspec.Struct, frozen=True):
    states: frozenset[Hash]
    contents: frozenset[Hash]
    parts: frozenset[Hash] = frozenset()
    memory: frozenset[Hash] = frozenset()

    def without(self, spared: AbstractSet[Hash]) -> Garbage:
        return Garbage(self.states - spared, self.contents - spared, self.parts - spared, self.memory)


class RetentionRules(msgspec.Struct, frozen=True):
    """`max_age` in versions is the recipe's, `budget` in bytes the owner's.

    `states` are being read, `contents` are being downloaded or applied, and peers are downloading `pulled` from us.
    `audits`: this node audits rollouts, or may have to at any moment. `base` is the first version's hash, whose state is
    always there. The `recoverable` versions must remain so from the disk, like the head. With `keeps_history`, memory holds
    older states too, within `memory_budget` bytes. With `keeps_spare`, the disk holds a second way to a head that lives in
    memory, from the copy before the last.
    """

    max_age: int
    budget: int
    states: frozenset[Hash] = frozenset()
    contents: frozenset[Hash] = frozenset()
    pulled: frozenset[Hash] = frozenset()
    audits: bool = False
    base: Hash = b""
    recoverable: tuple[Version, ...] = ()
    keeps_history: bool = False
    keeps_spare: bool = False
    memory_budget: int = 0


KeepPriority = tuple[int, int]  # importance and step: the lowest goes first when the budget is too small
# Importance, lowest first: states cached for audits, old files, the files that audits rebuild from, files that peers need,
# partial downloads, and files that are never deleted.
AUDIT_CACHE, OLD, AUDIT_BASE, PULLED, PART, ALWAYS = range(6)
MEMORY_CACHE_BYTES = 2**24  # audits may cache more than MEMORY_STATES within this size
MAX_MEMORY_FILES = 32  # each takes a file descriptor
NUM_RECENT = 4  # versions under which most audited groups were sampled


def find_garbage(
    chain: Iterable[Manifest], held: DiskUsage, rules: RetentionRules, beside: Sequence[Manifest] = ()
) -> Garbage:
    """Return the files to delete. `chain` is the head's, the newest first; `beside` are other manifests.

    These are kept, the most important first:

    * the head's state or the files that rebuild it, and files in use;
    * downloads for versions beside the chain, as one may be the next head;
    * a keyframe that peers are downloading from us, or else the newest one, and all deltas since then;
    * for audits, one state from before the last `max_age` versions and the deltas since, from which any of them is rebuilt;
    * the newest KEEP_KEYFRAMES keyframes and the deltas since, unless these are larger than a state; deltas of the last
      `max_age` versions; contents and keyframes beside the chain; a learner's spare copy and the deltas since;
    * for audits, the states of the last `max_age` versions: the newest few, then evenly spaced ones, so that rebuilding is
      quick.

    When the budget is too small, the oldest of the least important files go first. A peer that never finishes an old keyframe
    does not displace the newest one: its keyframe is kept only while there is room for it and the deltas since. States that
    an audit has rebuilt for a moment don't displace the files that they were rebuilt from.
    """
    ranks: dict[tuple[str, Hash], KeepPriority] = {}
    chain = list(chain)
    on_chain = [*_on_chain(chain, held, rules), *_for_recovery(chain, held, rules, beside)]
    for kind, name, rank in (*_used(rules), *_beside(beside), *on_chain):
        ranks[kind, name] = max(rank, ranks.get((kind, name), rank))
    tables: dict[str, Mapping[Hash, int]] = {"state": held.states, "content": held.contents, "part": held.parts}
    kept = {(kind, name): tables[kind][name] for kind, name in ranks if name in tables[kind]}
    total = sum(kept.values())
    lasting = {name for kind, name, rank in on_chain if kind == "state" and rank[0] >= AUDIT_BASE}
    temporary_bytes = sum(held.states.get(name, 0) for name in rules.states - lasting) if rules.audits else 0
    for key in sorted(kept, key=lambda key: (ranks[key], key)):
        if total - temporary_bytes * (ranks[key][0] >= AUDIT_BASE) <= rules.budget or ranks[key][0] == ALWAYS:
            break
        total -= kept.pop(key)
    on_disk = (frozenset(name for name in table if (kind, name) not in kept) for kind, table in tables.items())
    return Garbage(*on_disk, memory=_unneeded_in_memory(chain, held, rules))


def _unneeded_in_memory(chain: Sequence[Manifest], held: DiskUsage, rules: RetentionRules) -> frozenset[Hash]:
    """A worker needs the head alone. A learner keeps the states that it would keep on a disk without memory."""
    head = chain[0].version.hash if chain else rules.base
    if not held.memory or head not in {*held.memory, *held.states, rules.base}:
        return frozenset()  # the head may be rebuilt from one of them
    ranks: dict[Hash, KeepPriority] = {}
    if rules.keeps_history:
        everywhere = DiskUsage({**held.states, **held.memory}, held.contents)
        for kind, name, rank in _on_chain(
            chain, everywhere, msgspec.structs.replace(rules, budget=rules.memory_budget)
        ):
            if kind == "state" and name not in held.states:
                ranks[name] = max(rank, ranks.get(name, rank))
    ranks |= dict.fromkeys((head, *rules.states), (ALWAYS, 0))
    kept = sorted(ranks.keys() & held.memory.keys(), key=lambda name: (ranks[name], name), reverse=True)
    cache_bytes = max(MEMORY_STATES * held.state_bytes, MEMORY_CACHE_BYTES)
    max_kept = min(cache_bytes, rules.memory_budget - NUM_UPCOMING * held.state_bytes) // held.state_bytes
    while kept and len(kept) > min(max_kept, MAX_MEMORY_FILES) and ranks[kept[-1]][0] == AUDIT_CACHE:
        kept.pop()
    return frozenset(held.memory.keys() - kept)


def _for_recovery(
    chain: Sequence[Manifest], held: DiskUsage, rules: RetentionRules, beside: Sequence[Manifest]
) -> Iterator[tuple[str, Hash, KeepPriority]]:
    targets = (*(manifest.version for manifest in chain[:1]), *rules.recoverable)
    states = {*held.states, rules.base}
    for recovery in find_recoveries(targets, (*chain, *beside), states, held.contents).values():
        yield from _files_of(recovery, (ALWAYS, 0))
    is_in_memory = chain and chain[0].version.hash in held.memory
    if rules.keeps_spare and is_in_memory and (spare := find_spare(chain[0].version, chain, states, held.contents)):
        yield from _files_of(spare, (OLD, spare.root.step))


def _files_of(recovery: Recovery, rank: KeepPriority) -> Iterator[tuple[str, Hash, KeepPriority]]:
    yield "state", recovery.root.hash, rank
    for delta in recovery.deltas:
        yield "content", delta.content_hash, rank


def _used(rules: RetentionRules) -> Iterator[tuple[str, Hash, KeepPriority]]:
    for name in rules.states:
        yield "state", name, (ALWAYS, 0)
    for name in rules.contents:
        yield "content", name, (ALWAYS, 0)
        yield "part", name, (ALWAYS, 0)


def _beside(manifests: Iterable[Manifest]) -> Iterator[tuple[str, Hash, KeepPriority]]:
    for manifest in manifests:
        step = manifest.version.step
        for content in manifest.contents:
            yield "content", content.content_hash, (OLD, step)
            yield "part", content.content_hash, (PART, step)
        if has_keyframe(manifest):
            yield "state", manifest.version.hash, (OLD, step)


def _on_chain(
    chain: Sequence[Manifest], held: DiskUsage, rules: RetentionRules
) -> Iterator[tuple[str, Hash, KeepPriority]]:
    if not chain:
        return
    yield "state", chain[0].version.hash, (ALWAYS, 0)
    if rules.audits:
        yield from _for_audits(chain, held, rules.max_age)
    state_bytes = held.state_bytes
    delta_bytes_since = list(
        itertools.accumulate((manifest.contents[0].content_bytes for manifest in chain), initial=0)
    )
    pulled = [
        {content.kind for content in manifest.contents if content.content_hash in rules.pulled} for manifest in chain
    ]
    last_pulled = max((number for number, kinds in enumerate(pulled) if kinds), default=-1)
    published = [number for number, manifest in enumerate(chain) if has_keyframe(manifest)]
    keyframes = [number for number in published if chain[number].version.hash in held.states]
    pulled_keyframes = [number for number in keyframes if KEYFRAME in pulled[number]]
    pulled_keyframes = [
        n
        for n in pulled_keyframes
        if n == keyframes[0] or OLD_KEYFRAME_ROOM * state_bytes + delta_bytes_since[n] <= rules.budget
    ][:KEEP_PULLED]
    for number in {*keyframes[:KEEP_KEYFRAMES], *pulled_keyframes}:
        version = chain[number].version
        if delta_bytes_since[number] <= state_bytes or number in pulled_keyframes:
            yield (
                "state",
                version.hash,
                (PULLED if number in (pulled_keyframes or keyframes[:1]) else OLD, version.step),
            )
    oldest = published[KEEP_KEYFRAMES - 1] if len(published) >= KEEP_KEYFRAMES else len(chain)
    for number, manifest in enumerate(chain):
        step = manifest.version.step
        is_linked = number <= oldest and delta_bytes_since[number] <= state_bytes
        if not is_linked and chain[0].version.step - step > rules.max_age and number > last_pulled:
            return
        rank = (PULLED if number <= last_pulled else OLD) if number else ALWAYS, step
        for content in manifest.contents:
            yield "content", content.content_hash, rank


def _for_audits(chain: Sequence[Manifest], held: DiskUsage, max_age: int) -> Iterator[tuple[str, Hash, KeepPriority]]:
    head_step = chain[0].version.step
    for age, manifest in enumerate(chain[: max_age + 1]):
        step = manifest.version.step
        # `step & -step` is the largest power of two that divides the step, so the surviving states are evenly spaced.
        spacing = head_step + 1 if age < NUM_RECENT else step & -step
        # One number that sorts by spacing, then by step.
        yield "state", manifest.version.hash, (AUDIT_CACHE, spacing * (head_step + 1) + step)
    ages = [age for age, manifest in enumerate(chain) if manifest.version.hash in held.states]
    if chain[-1].parent_id == BASE_ID:
        ages.append(len(chain))  # the base, which is always here
    root = next((age for age in ages if age >= max_age), max(ages, default=0))
    if root < len(chain):
        yield "state", chain[root].version.hash, (AUDIT_BASE, chain[root].version.step)
    for manifest in chain[:root]:
        yield "content", manifest.contents[0].content_hash, (AUDIT_BASE, manifest.version.step)


def rebuildable(manifests: Iterable[Manifest], held: DiskUsage, base: Version) -> set[Hash]:
    """Return the states that are here, or follow from those by deltas on the disk."""
    states = {base.hash, *held.states, *held.memory}
    for manifest in sorted(manifests, key=lambda manifest: manifest.version.step):
        deltas = (content for content in manifest.contents if content.content_hash in held.contents)
        if any(content.base is not None and content.base.hash in states for content in deltas):
            states.add(manifest.version.hash)
    return states
