"""Make the manifest of a new version.

In: the learner's StepReport, the parent version, the groups trained on. Out: a Manifest, not sealed yet.
"""

import math
from collections.abc import Sequence

import msgspec

from p2prl.peers.trained_keys import tag_of
from p2prl.records import Hash, Manifest, PartReceipt, Version
from p2prl.step_records import StepReport
from p2prl.versions.small_manifests import QUICK_S, short_id


class Trained(msgspec.Struct, frozen=True):
    """A group that the step trained on."""

    id: Hash
    reward_mean: float
    num_answers: int
    maker: str


class Parent(msgspec.Struct, frozen=True):
    """The parent version. Its chain was trained on `num_groups` groups."""

    version: Version
    id: Hash
    num_groups: int


def make_manifest(
    report: StepReport,
    parent: Parent,
    learner: str,
    groups: Sequence[Trained],
    votes: tuple[bytes, ...],
    now: float,
    roster: int = 0,
    parts: tuple[PartReceipt, ...] = (),
    difficulty: bytes = b"",
) -> Manifest:
    metrics = sorted((name, value) for name, value in report.metrics.items() if math.isfinite(value))
    # Releases that know no founder need whole ids, and so does a standby that repeats a step from its parts.
    took_s = report.wall_s + report.metrics.get("wait_s", math.inf)
    listed = short_id if roster and not parts and took_s < QUICK_S else bytes
    return Manifest(
        version=report.version,
        parent=parent.version,
        parent_id=parent.id,
        learner=learner,
        contents=report.contents,
        group_ids=tuple(listed(group.id) for group in groups),
        group_rewards=tuple(group.reward_mean for group in groups),
        group_answers=tuple(group.num_answers for group in groups),
        num_groups=parent.num_groups + len(groups),
        rho_on=report.rho_on,
        votes=votes,
        metrics={name[:128]: float(value) for name, value in metrics[:64]},
        published_at=now,
        roster=roster,
        makers=tuple(tag_of(group.maker) for group in groups),
        parts=parts,
        fresh_ess=report.fresh_ess,
        difficulty=difficulty,
    )
