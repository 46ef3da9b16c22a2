"""Make, compress and check a manifest: the signed record of a version's parent, groups, files and metrics. Pure.

Every node gets each manifest and passes it on, so size matters. Ids are most of a manifest's bytes. Where versions follow
each other quickly, manifests list short ids: the first PREFIX_BYTES, and zeros for the rest, which compression takes out.

A node admits only the first group with a given short id, so a worker gains nothing by finding a collision.
"""

import math
import zlib
from collections.abc import Sequence

import msgspec

from p2prl.errors import BadRecord, PeerError, TooLarge
from p2prl.records import MAX_MANIFEST_METRICS, Hash, Manifest, PartReceipt, Version, Vote
from p2prl.runtime import codec
from p2prl.step_records import StepReport, most_needed_first
from p2prl.trust.reputation import short_peer_hash

PREFIX_BYTES = 8  # two of a million ids collide with a chance of 3e-8
QUICK_S = 3.0  # versions that follow each other faster than this list short ids
_PADDING = bytes(32 - PREFIX_BYTES)


def short_id(group_id: Hash) -> Hash:
    return group_id[:PREFIX_BYTES] + _PADDING


def id_range(group_id: Hash) -> tuple[Hash, Hash]:
    """Return the lowest and the highest id with the same prefix."""
    return short_id(group_id), group_id[:PREFIX_BYTES] + b"\xff" * len(_PADDING)


def is_short(group_id: Hash) -> bool:
    return group_id.endswith(_PADDING)


def is_quick(manifest: Manifest | None) -> bool:
    """Whether a version came within QUICK_S of its parent, so that more will come before the next swarm-wide heartbeat."""
    return manifest is not None and any(map(is_short, manifest.group_ids[:1]))


def compressed(signed: bytes, before: bytes) -> bytes:
    """Compress a manifest with the previous one as dictionary: they share keys, metric names and most workers."""
    writer = zlib.compressobj(zdict=before)
    return writer.compress(signed) + writer.flush()


def decompressed(data: bytes, before: bytes = b"") -> bytes:
    """Return a manifest as it was signed."""
    reader = zlib.decompressobj(zdict=before)
    try:
        signed = reader.decompress(data, codec.limit_of(Manifest) + 1)
    except zlib.error as error:
        raise BadRecord(f"sent a damaged manifest: {error}") from None
    if len(signed) > codec.limit_of(Manifest):
        raise TooLarge("sent a manifest over the limit")
    return signed


def check_votes(manifest: Manifest, swarm: bytes) -> None:
    """Check that a majority of the electorate, which the votes name, granted this term to this learner."""
    voters: set[str] = set()
    electorate: tuple[str, ...] | None = None
    for data in manifest.votes:
        try:
            vote = codec.verify_record(data, Vote, swarm, owner=lambda vote: vote.voter).record
        except PeerError as error:
            raise BadRecord(f"the manifest has an invalid vote: {error}", peer=manifest.learner) from None
        if (vote.term, vote.candidate) != (manifest.version.term, manifest.learner):
            raise BadRecord("a vote in the manifest is for another term or candidate", peer=manifest.learner)
        if electorate is not None and vote.electorate != electorate:
            raise BadRecord("the votes of the manifest name different electorates", peer=manifest.learner)
        electorate = vote.electorate
        voters.add(vote.voter)
    if electorate is None or len(voters & set(electorate)) <= len(electorate) // 2:
        raise BadRecord(
            f"term {manifest.version.term} of {manifest.learner} has no majority of votes", peer=manifest.learner
        )


class TrainedGroup(msgspec.Struct, frozen=True):
    """A group that the step trained on."""

    id: Hash
    reward_mean: float
    num_answers: int  # completions
    worker: str


class Parent(msgspec.Struct, frozen=True):
    """The parent version. Its chain was trained on `num_groups` groups."""

    version: Version
    id: Hash
    num_groups: int


def make_manifest(
    report: StepReport,
    parent: Parent,
    learner: str,
    groups: Sequence[TrainedGroup],
    votes: tuple[bytes, ...],
    now: float,
    roster: int = 0,  # number of the founder's list of learners; 0 without a founder
    receipts: tuple[PartReceipt, ...] = (),  # who computed each partial gradient
    difficulty: bytes = b"",
    strikes: tuple[str, ...] = (),  # learners whose partial gradients failed a check
    screened_out: Sequence[Hash] = (),  # surplus groups that were discarded in screening
    alone_ms: int = 0,
    eval_details: bytes = b"",
) -> Manifest:
    names = most_needed_first(name for name, value in report.metrics.items() if math.isfinite(value))
    # Short ids are for the quick versions of a public swarm whose leader trains alone.
    took_s = report.wall_s + report.metrics.get("wait_s", math.inf)
    listed = short_id if roster and not receipts and took_s < QUICK_S else bytes
    return Manifest(
        version=report.version,
        parent=parent.version,
        parent_id=parent.id,
        learner=learner,
        contents=report.contents,
        group_ids=tuple(listed(group.id) for group in groups),
        group_rewards=tuple(group.reward_mean for group in groups),
        group_sizes=tuple(group.num_answers for group in groups),
        num_groups=parent.num_groups + len(groups),
        on_policy_ess=report.on_policy_ess,
        votes=votes,
        metrics={name[:128]: float(report.metrics[name]) for name in sorted(names[:MAX_MANIFEST_METRICS])},
        published_at=now,
        roster=roster,
        workers=tuple(short_peer_hash(group.worker) for group in groups),
        parts=receipts,
        fresh_ess=report.fresh_ess,
        difficulty=difficulty,
        strikes=strikes,
        screened_out=tuple(group_id[:PREFIX_BYTES] for group_id in screened_out),
        alone_ms=alone_ms,
        eval_details=eval_details,
    )
