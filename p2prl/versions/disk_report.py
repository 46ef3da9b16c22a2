"""Report the versions on this node's disk, why each is kept, and the progress towards a better one. Pure.

A state is a version's full weights. A content is a downloadable file: a delta, or a keyframe (a published state).
`held.parts` are partial downloads.
"""

from collections.abc import Iterable, Sequence

import msgspec

from p2prl.records import Hash, Manifest, Roster, Version
from p2prl.versions.chain.download_plan import cheapest_path, sources_of
from p2prl.versions.chain.publish_plan import KEYFRAME, has_keyframe
from p2prl.versions.chain.retention import DiskUsage, Garbage, RetentionRules, find_garbage

# These, and KEYFRAME, are the values of `VersionFiles.kept`.
NEWEST = "newest"
OLDER = "within max age"
CHAIN = "leads to the newest"
GARBAGE = "not needed"
PULLED = "a peer takes it"
RECOVERABLE = "a recovery may need it"


class ContentFile(msgspec.Struct, frozen=True):
    """A content of a version. A keyframe `is_held` when the state file is."""

    kind: str
    base_step: int | None
    num_bytes: int
    is_held: bool


class VersionFiles(msgspec.Struct, frozen=True):
    """A version's files on disk. `state_bytes` is 0 without its state. `kept` says why they are kept; "" without files."""

    version: Version
    published_at: float
    state_bytes: int
    parts: tuple[ContentFile, ...]
    kept: str

    @property
    def held_bytes(self) -> int:
        return self.state_bytes + sum(part.num_bytes for part in self.parts if part.is_held and part.kind != KEYFRAME)


class Files(msgspec.Struct, frozen=True):
    num_files: int
    num_bytes: int


class PendingDownload(msgspec.Struct, frozen=True):
    """A better version than the head, and the contents of the cheapest path to it. `here_bytes` include partial ones."""

    version: Version
    total: Files
    whole: Files
    here_bytes: int


class DiskReport(msgspec.Struct, frozen=True):
    """`versions` are the newest first; `ahead` may belong to the next head; `others` belong to no known version."""

    versions: tuple[VersionFiles, ...]
    awaited: PendingDownload | None
    ahead: Files
    others: Files
    garbage: Garbage

    @property
    def num_bytes(self) -> int:
        return sum(holding.held_bytes for holding in self.versions) + self.ahead.num_bytes + self.others.num_bytes


def make_disk_report(
    chain: Sequence[Manifest],
    held: DiskUsage,
    needs: RetentionRules,
    base: Version,
    beside: Sequence[Manifest] = (),
    roster: Roster | None = None,
) -> DiskReport:
    """Make the report. `chain`: the head and its ancestors; `beside`: other branches; `base`: the first version."""
    garbage = find_garbage(chain, held, msgspec.structs.replace(needs, base=base.hash), beside)
    versions = tuple(_holding(manifest, chain[0].version, held, garbage, needs) for manifest in chain)
    on_chain = _names(chain)
    ahead = _names(beside) - _names(chain)
    files = [*held.states.items(), *held.contents.items(), *held.parts.items()]
    others = [size for name, size in files if name not in on_chain | ahead]
    return DiskReport(
        versions=versions,
        awaited=_awaited(chain, beside, held, base, roster),
        ahead=_sum(size for name, size in files if name in ahead),
        others=_sum(others),
        garbage=garbage,
    )


def _names(manifests: Iterable[Manifest]) -> set[Hash]:
    """Return the hashes of the manifests' states and contents."""
    return {
        name
        for manifest in manifests
        for name in (manifest.version.hash, *(content.content_hash for content in manifest.contents))
    }


def _sum(sizes: Iterable[int]) -> Files:
    sizes = list(sizes)
    return Files(len(sizes), sum(sizes))


def _awaited(
    chain: Sequence[Manifest], beside: Sequence[Manifest], held: DiskUsage, base: Version, roster: Roster | None
) -> PendingDownload | None:
    candidates = [manifest for manifest in beside if roster is None or not _is_revoked(manifest, roster)]
    best = max((*chain[:1], *candidates), key=_order, default=None)
    if best is None or best in chain[:1]:
        return None
    states = {*held.states, *held.memory, base.hash}
    path = cheapest_path(
        best.version, sources_of((*chain, *beside)), states, held.contents.keys(), parts=held.parts, start=base.step
    )
    if path is None:
        return None
    sizes = {source.content.content_hash: source.content.content_bytes for source in path.sources}
    whole = _sum(size for name, size in sizes.items() if name in held.contents)
    part_bytes = sum(min(size, held.parts.get(name, 0)) for name, size in sizes.items() if name not in held.contents)
    return PendingDownload(best.version, _sum(sizes.values()), whole, whole.num_bytes + part_bytes)


def _is_revoked(manifest: Manifest, roster: Roster) -> bool:
    """Whether the founder's list of learners has removed this version's learner, or rolled its branch back."""
    return not roster.covers(manifest.learner, manifest.roster)


def _order(manifest: Manifest) -> tuple[int, int, int]:
    """Order heads by groups, term and step, like `tree.order_key`."""
    return manifest.num_groups, manifest.version.term, manifest.version.step


def _holding(
    manifest: Manifest, head: Version, held: DiskUsage, garbage: Garbage, needs: RetentionRules
) -> VersionFiles:
    version = manifest.version
    state_bytes = held.states.get(manifest.version.hash, 0)
    parts = tuple(
        ContentFile(
            content.kind,
            content.base.step if content.base else None,
            content.content_bytes,
            content.content_hash in held.contents or (content.kind == KEYFRAME and state_bytes > 0),
        )
        for content in manifest.contents
    )
    return VersionFiles(
        version, manifest.published_at, state_bytes, parts, _reason(manifest, head, held, garbage, needs)
    )


def _reason(manifest: Manifest, head: Version, held: DiskUsage, garbage: Garbage, needs: RetentionRules) -> str:
    version = manifest.version
    names = {content.content_hash for content in manifest.contents}
    if version.hash not in held.states and names.isdisjoint(held.contents):
        return ""
    keeps_state = version.hash in held.states.keys() - garbage.states
    if version == head:
        return NEWEST
    if not keeps_state and names.isdisjoint(held.contents.keys() - garbage.contents):
        return GARBAGE
    if not names.isdisjoint(needs.pulled):
        return PULLED
    if version in needs.recoverable:
        return RECOVERABLE
    if keeps_state:
        return KEYFRAME if has_keyframe(manifest) else CHAIN
    return OLDER if head.step - version.step <= needs.max_age else CHAIN
