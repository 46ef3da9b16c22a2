"""All that a node knows about the quality of versions.

It follows the head (the newest version), protects the weights that evaluations still need from deletion, and adds the
newest results to the manifests (signed version records) that this node publishes.
"""

import math

from p2prl.core.context import NodeContext
from p2prl.evaluation.best import UNSCORED, Best, find_unsaved
from p2prl.evaluation.results import Evaluations
from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.groups.eval_samples import forget_evaluated
from p2prl.records import Hash, Manifest
from p2prl.runtime.codec import ZERO_HASH
from p2prl.versions.store import HeadMove, Pins, Versions


class EvaluationStore:
    """`results` are the swarm's held-out rewards. `scores` are this node's own, against which it checks the leader's."""

    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._me = context.me
        self._versions = versions
        self._judges = context.trust.judges
        self._states = context.home.states
        self._evaluated = context.home.evaluated
        self.unsaved_best: list[Best] = find_unsaved(self._states)
        section = context.recipe.eval
        start = versions.base.step
        end = context.recipe.learner.last_version
        self.scores = Scores(section.every if section.prompts else 0, section.prompts, section.average, start, end)
        self.scores.has_other_judge = self._judges.differs
        self.scores.moved(Head(ZERO_HASH, versions.base, ""))
        self.results = Evaluations(len(section.sets), start=start)
        if (head := versions.manifest(versions.head_id)) is not None:
            self.results.read(head.metrics)
        versions.subscribe(self._head_moved)
        versions.consult(pins=self._pins, metrics=self._metrics)

    def read_unsaved_best(self) -> None:
        """Look again which of the versions that are kept for their reward have no full copy."""
        self.unsaved_best = find_unsaved(self._states)

    def _metrics(self) -> dict[str, float]:
        """Return the results for the manifest of the step after the head."""
        if self._judges.differs(self._versions.head_learner):
            self.results.change_judge(self._versions.head.step + 1)
        return self.results.metrics(self._me)

    def _pins(self) -> Pins:
        scores = self.scores
        agreed_id = scores.agreed.head.manifest_id if scores.agreed else None
        return Pins(
            states=scores.kept,
            preferred=scores.preferred,
            manifest_id=agreed_id,
            recoverable=tuple(filter(None, (*(best.version for best in self.unsaved_best), scores.preferred))),
            lasting=tuple(best.version for best in self.unsaved_best if best.reward != UNSCORED),
        )

    def _head_moved(self, move: HeadMove) -> None:
        if move.is_reset:
            self._forget_taken_back(move)
        if move.head is not None and move.head.learner != self._me:
            self._read(move.head)
        for manifest_id in move.branch:
            self.scores.moved(self._head(manifest_id), self._head(self._versions.tree.link(manifest_id).parent_id))

    def _forget_taken_back(self, move: HeadMove) -> None:
        """Drop the scores, the completions and the best version of a branch that a roster has made invalid."""
        self.results.forget_newest()
        self.results.read(move.head.metrics if move.head else {})
        forget_evaluated(self._evaluated, self._versions.head.step - len(move.branch))
        self.scores.on_move(self._versions.head)

    def _read(self, manifest: Manifest) -> None:
        self.results.read(manifest.metrics)
        if (published := self.results.newest) is not None:
            # A learner is responsible for its own measurement, but not for the median of all nodes.
            own = manifest.metrics.get("eval_own", math.nan)
            reward, learner = (own, manifest.learner) if math.isfinite(own) else (published.score.reward, "")
            self.scores.published(Measurement(reward, published.score.error, published.step), learner)

    def _head(self, manifest_id: Hash) -> Head:
        link = self._versions.tree.link(manifest_id)
        return Head(manifest_id, link.version, link.learner)
