"""Tell from the last versions what each machine does, and how the swarm's pace compares with its leader's alone. Pure."""

from collections.abc import Iterable, Sequence
from itertools import islice
from statistics import fmean

from p2prl.planning.footprint import measured_pace
from p2prl.recipe import LearnerSection
from p2prl.records import Manifest
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import groups_by_learner

NUM_VERSIONS = 8


class Teamwork:
    def __init__(self, newest_first: Iterable[Manifest]) -> None:
        self._recent = list(islice(newest_first, NUM_VERSIONS))
        self._workers = {tag for manifest in self._recent for tag in manifest.workers}
        self._learners = {peer for manifest in self._recent for peer in groups_by_learner(manifest)}

    def work_of(self, peer: str) -> str:
        """Return what a machine has contributed: "rollouts", "gradients", both, or ""."""
        work = {"rollouts": short_peer_hash(peer) in self._workers, "gradients": peer in self._learners}
        return " and ".join(name for name, is_done in work.items() if is_done)

    def batch_growth(self, learner: LearnerSection) -> float:
        """Return the recent batches' size in multiples of the recipe's, and at least 1."""
        size = fmean([len(each.group_ids) for each in self._recent] or [0])
        return max(1.0, min(size, learner.max_batch) / learner.groups_per_step)

    def examined_batches(self, learner: LearnerSection) -> float:
        """Return the recent steps' groups before screening in multiples of the recipe's batch, and at least 1."""
        size = fmean([len(each.group_ids) + len(each.screened_out) for each in self._recent] or [0])
        return max(1.0, size / learner.groups_per_step)

    @property
    def speed_up(self) -> float | None:
        """The groups with a gradient over those of the leader alone. None if it does all the work, or states no time."""
        timed = [each for each in self._recent if each.alone_ms and each.learner == self._recent[0].learner]
        pace = measured_pace(timed[::-1])
        if pace is None or len({*self._workers, *map(short_peer_hash, self._learners)}) < 2:
            return None
        estimate = fmean(each.alone_ms for each in timed[:-1]) / 1000 / pace.version_s
        # An engine with only a part of each batch may never show its full speed, which makes that estimate too high.
        # Alone, the leader would still do as much as it does now.
        share = _leaders_share(timed)
        return min(estimate, 1 / share) if share else estimate


def _leaders_share(manifests: Sequence[Manifest]) -> float:
    """Return the smaller of the leader's shares of the rollouts and of the gradients."""
    generated = sum(each.workers.count(short_peer_hash(each.learner)) for each in manifests)
    trained = sum(groups_by_learner(each)[each.learner] for each in manifests)
    return min(generated, trained) / max(1, sum(len(each.group_ids) for each in manifests))
