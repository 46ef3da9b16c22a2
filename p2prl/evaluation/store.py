"""All that a node knows about the quality of versions.

It follows the head, protects the weights that evaluations still need from deletion, and adds the newest results to the
manifests that this node publishes.
"""

import math
from collections.abc import Mapping, Sequence

from p2prl.core.context import NodeContext
from p2prl.evaluation.best import UNSCORED, Best, find_best, find_kept, find_unsaved
from p2prl.evaluation.history import History, read_history, write_history
from p2prl.evaluation.ranking import Run, best_trained, comparable_scores, deciding_scores
from p2prl.evaluation.results import JUDGED_FROM, Evaluation, Evaluations, Score, published_scores
from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.groups.eval_samples import forget_evaluated
from p2prl.records import Hash, Manifest
from p2prl.runtime.codec import ZERO_HASH
from p2prl.versions.store import HeadMove, Pins, Versions


class EvaluationStore:
    """`results` are the swarm's held-out rewards. `scores` are this node's own, against which it checks the leader's.

    `history` has the results of this recipe's earlier versions too, and `ranked` all of the run that can be compared.
    """

    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._me = context.me
        self._versions = versions
        self._judges = context.trust.judges
        self._states = context.home.states
        self._evaluated = context.home.evaluated
        self.unsaved_best: list[Best] = find_unsaved(self._states)
        section = context.recipe.eval
        start = versions.base.step
        end = self._last_step()
        self.scores = Scores(section.every if section.prompts else 0, section.prompts, section.average, start, end)
        self.scores.has_other_judge = self._judges.differs
        self.scores.moved(Head(ZERO_HASH, versions.base, ""))
        self.results = Evaluations(len(section.sets), start=start)
        if (head := versions.manifest(versions.head_id)) is not None:
            self.results.read(head.metrics)
        self.is_evaluating = False  # whether this node's engine is at work on an evaluation
        self.earlier = _earlier_recipes(context)
        self.ranked: list[Measurement] = []
        self.history = self._restored_history()
        last = max(self.history.scores, default=-1)
        if last > (self.results.newest.step if self.results.newest else start):
            self.results.newest = Evaluation(last, self.history.scores[last])
        self._remember({})
        versions.subscribe(self._head_moved)
        versions.set_hooks(pins=self._pins, metrics=self._metrics)

    def _last_step(self) -> int:
        return self._versions.head.step if self._versions.is_finished else self._context.recipe.learner.last_version

    def _restored_history(self) -> History:
        manifests = [manifest for _, manifest in self._versions.history()][::-1]
        history = History(read_history(self._context.home).scores, self.results.judged_from)
        history = history.filled_from(published_scores(manifests, self.results.num_sets))
        history = history.with_kept(find_best(self._states), self._context.recipe.eval.best_by)
        return history.up_to(self._versions.head.step)

    def take(self, peer: str, step: int, score: Score) -> None:
        """Count one node's score of a version."""
        self.results.take(peer, step, score, self._versions.head.step)
        newest = self.results.newest
        if newest is not None and newest.step == step:
            self._remember({step: newest.score})
        elif peer == self._me and step not in self.history.scores:  # a quicker node has scored a later version
            self._remember({step: score})

    def take_last(self, metrics: Mapping[str, float]) -> None:
        """Adopt the leader's results, if they are those of the head."""
        if metrics.get("eval_step") == self._versions.head.step:
            self.results.read({**metrics, JUDGED_FROM: self.results.judged_from})
            newest = self.results.newest
            self._remember({newest.step: newest.score} if newest else {})
            self.scores.on_move(self._versions.head)

    def _remember(self, scores: Mapping[int, Score], valid_to: int | None = None) -> None:
        """Add scores to the history, after dropping those beyond the step `valid_to`."""
        recipe = self._context.recipe
        known = self.history if valid_to is None else self.history.up_to(valid_to)
        history = History({**known.scores, **scores}, self.results.judged_from)
        if self.results.base is not None:
            history = history.filled_from({recipe.start.step: self.results.base})
        history = history.up_to(self._versions.head.step)
        if history == self.history and self.ranked:
            return
        best = best_trained(deciding_scores(recipe, history).values())
        needed = [kept.version.step for kept in find_kept(self._states)] + ([best.step] if best else [])
        history = history.thinned(needed)
        if history != self.history:
            write_history(self._context.home, history)
        self.history = history
        self.results.usually_unscored = history.usually_unscored
        self.ranked = comparable_scores([(recipe, history), *self.earlier])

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
        if self.scores.every and (move.branch or move.is_reset):
            self._remember_branch(move.branch)
        self.scores.end_at(self._last_step())
        for manifest_id in move.branch:
            self.scores.moved(self._head(manifest_id), self._head(self._versions.tree.link(manifest_id).parent_id))

    def _remember_branch(self, branch: Sequence[Hash]) -> None:
        """Take the scores that other learners' manifests report, and drop those of the versions that these replace."""
        versions = self._versions
        manifests = [each for each in map(versions.manifest, branch) if each and each.learner != self._me]
        fork = self._head(versions.tree.link(branch[0]).parent_id).version if branch else versions.head
        self._remember(published_scores(manifests, self.results.num_sets), valid_to=fork.step)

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


def _earlier_recipes(context: NodeContext) -> Run:
    """Return the recipes that trained this one's first version, with what this home knows of their scores."""
    run = []
    recipe = context.recipe
    while recipe.is_successor and (known := context.lineage.recipe_of(bytes.fromhex(recipe.parent.origin))):
        recipe, _ = known
        home = context.home.of(recipe.swarm_id)
        run.append((recipe, read_history(home).with_kept(find_best(home.states), recipe.eval.best_by)))
    return run
