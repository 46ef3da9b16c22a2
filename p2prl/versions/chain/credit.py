"""Count whose rollout groups the model learned from, and sign a receipt for one's own.

A manifest's `workers` are hashes of the groups' workers, its `group_sizes` their numbers of completions, and its `parts`
say which learner computed which share of the gradient.

Learners name the workers of the groups in each manifest that they sign. So nobody has to believe the receipt's owner: a
receipt holds when the chain up to its version gives the same numbers.
"""

import base64
import binascii
import itertools
import operator
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.errors import BadRecord, PeerError
from p2prl.records import Count, Hash, Manifest, Wire
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.step_records import DEMONSTRATIONS, LearnerRow
from p2prl.telemetry.status import StepRow, finite
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.table import Journal, Row

HEAD = "p2prl-receipt:"  # the prefix of a receipt as text


class Credit(msgspec.Struct, frozen=True):
    """A peer's contribution: `groups` out of `of_groups` trained groups, spread over `versions` versions.

    `completions` counts all that those groups had, also the ones that selection compared and did not keep.
    """

    groups: int = 0
    of_groups: int = 0
    versions: int = 0
    completions: int = 0

    def __add__(self, other: Credit) -> Credit:
        return Credit(*map(operator.add, msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True))


class Receipt(Wire, frozen=True):
    """States its signer's contribution up to the version of a manifest."""

    manifest_id: Hash
    groups: Count
    of_groups: Annotated[int, Meta(ge=1, le=2**53)]


def credit_in(manifest: Manifest, peer: str) -> Credit:
    """Count the groups of one version. Versions of 0.1.0 name no workers, and count for nobody."""
    workers = manifest.workers if len(manifest.workers) == len(manifest.group_ids) else ()
    tag = short_peer_hash(peer)
    credited = credited_workers(manifest) if workers else ()
    groups = credited.count(tag)
    completions = sum(size for worker, size in zip(credited, manifest.group_sizes, strict=False) if worker == tag)
    return Credit(groups, len(workers), int(groups > 0), completions)


def credited_workers(manifest: Manifest) -> tuple[bytes, ...]:
    """Return the worker of each group that was trained on. A warm start lists a batch, but learns nothing from it."""
    return () if DEMONSTRATIONS in manifest.metrics else manifest.workers


def credits_peer(manifest: Manifest, peer: str) -> bool:
    """Whether the peer made a group of this version, or computed a partial gradient for the leader."""
    helped = peer != manifest.learner and any(receipt.member == peer for receipt in manifest.parts)
    return helped or short_peer_hash(peer) in manifest.workers


def decode_stored_manifest(signed: bytes) -> Manifest:
    """Decode a manifest that this node verified before storing it."""
    return codec.decode(codec.decode(signed, codec.Envelope, limit=codec.limit_of(Manifest)).payload, Manifest)


def read_pruned(path: Path) -> Iterator[tuple[Row, Manifest]]:
    """Yield the pruned manifests that `follower.History` saved as proof of this node's work."""
    for row in Journal(path).rows():
        with suppress(PeerError):  # Within a damaged row, a peer's bytes may look like a row.
            yield row, decode_stored_manifest(row.signed)


def credit_damage(path: Path) -> str:
    """Return what to tell the user about damage to the file of `read_pruned`, or ""."""
    num_damaged = Journal(path).num_damaged()
    if not num_damaged:
        return ""
    places = "one place" if num_damaged == 1 else f"{num_damaged} places"
    return f"{path} is damaged in {places}. Your work in the versions that were stored there is not counted, but all else is"


def credit_of(manifests: Iterable[Manifest], peer: str, since: float = 0.0) -> Credit:
    """Sum up the versions that were published `since`, in unix seconds. Of each step the first manifest counts.

    The groups of missing versions between these count as other peers' work.
    """
    total = Credit()
    steps = set[int]()
    first = 2**53
    last = 0
    for manifest in manifests:
        if manifest.published_at >= since and manifest.version.step not in steps:
            steps.add(manifest.version.step)
            total += credit_in(manifest, peer)
            first = min(first, manifest.num_groups - len(manifest.group_ids))
            last = max(last, manifest.num_groups)
    return msgspec.structs.replace(total, of_groups=max(total.of_groups, last - first))


def midnight(unix: float) -> float:
    """Return the start of the local day."""
    return datetime.fromtimestamp(unix).replace(hour=0, minute=0, second=0, microsecond=0).timestamp()


def write_receipt(manifest_id: Hash, credit: Credit, key: Identity, swarm: bytes) -> str:
    signed = codec.sign_record(Receipt(manifest_id, credit.groups, credit.of_groups), key, swarm)
    return HEAD + base64.urlsafe_b64encode(signed).decode()


def read_receipt(text: str, swarm: bytes) -> codec.SignedRecord[Receipt]:
    """Verify the signature. Raises PeerError, also for a receipt of another swarm."""
    try:
        signed = base64.b64decode(text.strip().removeprefix(HEAD), altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        raise BadRecord(f"this is not a valid receipt: it must begin with {HEAD}") from None
    return codec.verify_record(signed, Receipt, swarm)


RECENT_VERSIONS = 32  # that a learner's work is counted over
MAX_LEARNERS = 32


def step_row(manifest: Manifest) -> StepRow:
    """Return the row of a version for the page's table of steps, and who computed its gradient."""
    completions = sum(manifest.group_sizes)
    metrics = finite(manifest.metrics)
    total = sum(r * n for r, n in zip(manifest.group_rewards, manifest.group_sizes, strict=True))
    return StepRow(
        step=manifest.version.step,
        version=str(manifest.version),
        term=manifest.version.term,
        learner=manifest.learner,
        reward_mean=total / completions if completions else None,
        num_groups=len(manifest.group_ids),
        at=manifest.published_at,
        wall_s=metrics.get("wall_s", 0.0),
        metrics=metrics,
        learners=groups_by_learner(manifest),
    )


def learner_rows(history: Iterable[tuple[Hash, Manifest]]) -> dict[str, LearnerRow]:
    """Return the work of each learner in the last versions, the largest share first."""
    recent = [manifest for _, manifest in itertools.islice(history, RECENT_VERSIONS)]
    groups = sum(map(groups_by_learner, recent), Counter[str]())
    rows = {}
    for peer, num in groups.most_common(MAX_LEARNERS):
        receipts = [receipt for manifest in recent for receipt in manifest.parts if receipt.member == peer]
        speed = next((receipt.speed for receipt in receipts if receipt.speed), 0)
        rows[peer] = LearnerRow(
            groups=num,
            share=num / groups.total(),
            tokens_per_s=speed,
            parts=len(receipts),
            checked=sum(receipt.checked for receipt in receipts),
        )
    return rows


def groups_by_learner(manifest: Manifest) -> Counter[str]:
    """Return how many of a version's groups each learner computed the gradient of."""
    counts = Counter({manifest.learner: 0 if manifest.parts else len(manifest.group_ids)})
    for receipt in manifest.parts:
        counts[receipt.member] += receipt.num_groups
    return counts
