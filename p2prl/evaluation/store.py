"""All that a node knows about the quality of versions.

It follows the head, protects the weights that evaluations still need from deletion, and adds the newest results to the
manifests that this node publishes.
"""

import math
from collections.abc import Mapping
from contextlib import suppress

from p2prl.core.context import NodeContext
from p2prl.errors import StoreError
from p2prl.evaluation.best import UNSCORED, Best, find_kept, find_unsaved
from p2prl.evaluation.curves.curve_table import CurveRow, Source
from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.evaluation.curves.run_curves import RunCurves, Stage, earlier_stages
from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.history import History
from p2prl.evaluation.levels import Doubt, changing_in, doubt_about
from p2prl.evaluation.ranking import comparable, deciding_scores, measurements
from p2prl.evaluation.results import JUDGED_FROM, Evaluation, Evaluations, Score, score_in, score_metrics
from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.groups.eval_samples import forget_evaluated
from p2prl.records import Hash, Manifest, Version
from p2prl.runtime.codec import ZERO_HASH
from p2prl.runtime.database import Database
from p2prl.step_records import RewardLevels
from p2prl.versions.store import HeadMove, Pins, Versions

DAMAGED = "curves_damaged"


class EvaluationStore:
    """`results` are the swarm's held-out rewards. `scores` are this node's own, against which it checks the leader's.

    `table` has the results of all this recipe's versions. `history` is a sample of the verified ones, and `ranked` adds those
    of earlier recipes that can be compared.
    """

    def __init__(self, context: NodeContext, database: Database, versions: Versions) -> None:
        self._context = context
        self._me = context.me
        self._versions = versions
        self._judges = context.trust.judges
        self._states = context.home.states
        self._evaluated = context.home.evaluated
        self.unsaved_best: list[Best] = find_unsaved(self._states)
        self._spared: Version | None = None
        section = context.recipe.eval
        start = versions.base.step
        end = self._last_step()
        self.scores = Scores(
            section.every if section.prompts else 0,
            section.prompts,
            start,
            end,
            context.recipe.warm_start_step,
        )
        self.scores.has_other_judge = self._judges.differs
        self.scores.trusts_level = self._trusts_own_level
        self.scores.moved(Head(ZERO_HASH, versions.base, ""))
        self.results = Evaluations(len(section.sets), start=start, me=context.me)
        if (head := versions.manifest(versions.head_id)) is not None:
            self.results.read(head.metrics)
        self.is_evaluating = False  # whether this node's engine is at work on an evaluation
        self.table = CurveWriter(database, context.recipe, context.me)
        self.earlier = earlier_stages(context.lineage, lambda recipe: self.table.of(recipe.swarm_id))
        self._earlier_scores = [(stage.recipe, stage.history(self._kept_steps(stage))) for stage in self.earlier]
        self.is_up_to_date = False  # Whether the table has the head, which a failing disk prevents.
        self._recorded_to = start  # Up to this step, the table describes the head's chain in any case.
        self._history_of: object = None
        self.history = History()
        self.comparable: dict[int, Score] = {}
        self.ranked: list[Measurement] = []
        self._record({})
        self._spared = self.spared()
        last = max(self.history.scores, default=-1)
        if last > (self.results.newest.step if self.results.newest else start):
            self.results.newest = Evaluation(last, self.history.scores[last])
        self.keeps_warm_start = context.can_learn
        if (
            (warm_start := self.warm_start())
            and self.scores.every
            and warm_start.version.step not in self.history.scores
        ):
            self.scores.repeat(warm_start)  # The node was stopped before it had scored that.
        versions.subscribe(self._head_moved)
        versions.set_hooks(pins=self._pins, metrics=self._metrics, details=self._new_details)

    def _last_step(self) -> int:
        return self._versions.head.step if self._versions.is_finished else self._context.recipe.learner.last_version

    def warm_start(self) -> Head | None:
        """Return the head's ancestor that this recipe's demonstrations have made, if it is known."""
        step = self._context.recipe.warm_start_step
        if self._versions.base.step < step <= self._recorded_to:
            with suppress(StoreError):
                row = self.table.get(step)
                if row.source == Source.VERIFIED and row.record.version:
                    return Head(row.record.manifest_id, row.record.version, "")
        return None

    def doubt(self) -> Doubt:
        """Return why the run's deciding score can't be trusted, by the head's manifest and this node's own evidence."""
        recipe = self._context.recipe
        evidence = self._context.trust.rewards
        head = self._versions.manifest(self._versions.head_id)
        levels = evidence.levels(RewardLevels.of(head.metrics if head else {}, recipe.reward.functions))
        return doubt_about(recipe, recipe.eval.best_by, levels, changing_in(recipe, self.comparable.values()))

    def _trusts_own_level(self) -> bool:
        """Only this node's own evidence counts here, since a leader could escape the cross-checks by a claim."""
        evidence = self._context.trust.rewards
        return not doubt_about(self._context.recipe, TOTAL, evidence.levels(), evidence.changing)

    def take(self, peer: str, step: int, score: Score) -> None:
        """Count one node's score of the head's ancestor at a step."""
        self.results.take(peer, step, score, self._versions.head.step)
        newest = self.results.newest
        if newest is not None and newest.step == step:
            self._record({step: self.results.metrics(self._me)}, newest.score.details.encoded())
        elif peer == self._me and not self.table.get(step).score_source:  # a quicker node has scored a later version
            self._record({step: score_metrics(step, score)}, score.details.encoded())

    def take_last(self, metrics: Mapping[str, float], details: bytes) -> None:
        """Adopt the leader's results, if they are those of the head."""
        if metrics.get("eval_step") == self._versions.head.step:
            self.results.read({**metrics, JUDGED_FROM: self.results.judged_from})
            newest = self.results.newest
            self._record({newest.step: self.results.metrics()} if newest else {}, details)
            self.scores.on_move(self._versions.head)

    def reconsider(self) -> None:
        """Choose the best version again, after the learners have confirmed a row of the table."""
        self._record({})
        self.scores.on_move(self._versions.head)

    def _record(
        self, scores: Mapping[int, Mapping[str, float]], details: bytes = b"", *, is_reset: bool = False
    ) -> None:
        """Bring the table up to the head, add scores, and read the history from it."""
        table = self.table
        versions = self._versions
        self.is_up_to_date = False
        try:
            self._recorded_to, branch = table.missing(versions.stored_history(versions.head_id))
            if branch or is_reset:  # A head that only lacks its weights usually comes back.
                table.follow(self._recorded_to, branch)
            self._recorded_to = versions.head.step
            self.is_up_to_date = True
            for step, metrics in scores.items():
                if versions.base.step <= step <= versions.head.step:
                    table.set_score(step, metrics, details)
            if self.results.base is not None:
                table.set_first_score(versions.base.step, self.results.base)
        except StoreError as error:  # The next version repeats this, and a failing disk has a notice of its own.
            self._context.log.debug("the curves are not saved", why=str(error)[:200])
        state = table.num_breaks, table.num_score_changes, self.results.judged_from
        if state != self._history_of or not self.is_up_to_date:
            self._history_of = state if self.is_up_to_date else None
            self._read_history()

    def _read_history(self) -> None:
        stage = self.curves().stages[0]
        scores = stage.history(self._kept_steps(stage)).scores
        self.history = History(scores, self.results.judged_from).up_to(stage.last)
        self.results.usually_unscored = self.history.usually_unscored
        self.comparable = comparable([(stage.recipe, self.history), *self._earlier_scores])
        self.ranked = list(measurements(stage.recipe, self.comparable).values())

    def _kept_steps(self, stage: Stage) -> list[int]:
        return [kept.version.step for kept in find_kept(self._context.home.of(stage.table.swarm).states)]

    def curves(self) -> RunCurves:
        own = Stage(self._context.recipe, self.table, self._recorded_to)
        return RunCurves([own, *self.earlier], self._context.lineage)

    def deciding_score(self, step: int) -> float | None:
        """Return the figure by which the head's ancestor at a step competes for the best version, if it does."""
        row = self.table.get(step)
        score = score_in(row.record.score)
        if score is None or row.score_source != Source.VERIFIED:
            return None
        history = History({**self.history.scores, step: score}, self.history.judged_from)
        return row.rank if step in history.up_to(step).reliable() else None

    def reported_peaks(self) -> list[CurveRow]:
        """Return a few rows whose unverified scores would beat all of this recipe's trained versions."""
        first = max(self._versions.base.step + 1, self.history.judged_from)
        verified = deciding_scores(self._context.recipe, self.history).values()
        best = max((score.reward for score in verified if score.step >= first), default=-math.inf)
        return [
            row for row in self.table.highest(first, self._recorded_to, Source.REPORTED) if (row.rank or 0.0) > best
        ]

    def spared(self) -> Version | None:
        """Return the kept version that would be the best if a peer confirmed it. Its weights stay until one answers."""
        kept = find_kept(self._states)
        waiting = self.table.unconfirmed(kept)
        if waiting is None:
            return None
        scores = (self.deciding_score(best.version.step) for best in kept)
        return None if any(score is not None and score >= waiting.reward for score in scores) else waiting.version

    def mend(self) -> None:
        """Let peers replace the rows that the disk has damaged, and tell the owner. Raises StoreError."""
        if self.table.mend(find_kept(self._states)):
            self._read_history()
            self._context.log.notice(
                DAMAGED,
                "some stored metrics were damaged on the disk; the best weights stay, and peers replace what they can",
                "check the disk, and then restart the node to clear this notice",
            )

    def read_kept(self) -> None:
        """Look again at the versions that are kept for their reward."""
        kept = find_kept(self._states)
        self.unsaved_best = [best for best in kept if not best.is_saved]
        self._spared = self.spared()
        if any(best.reward != UNSCORED and best.version.step not in self.history.scores for best in kept):
            self._read_history()

    def _metrics(self) -> dict[str, float]:
        """Return the results for the manifest of the step after the head."""
        if self._judges.differs(self._versions.head_learner):
            self.results.change_judge(self._versions.head.step + 1)
        return self.results.metrics(self._me)

    def newest_details(self) -> bytes:
        newest = self.results.newest
        score = newest and self.history.scores.get(newest.step)
        return score.details.encoded() if score else b""

    def _new_details(self) -> bytes:
        """Return the details of the newest score, unless the head's manifest reports that score already."""
        head = self._versions.manifest(self._versions.head_id)
        metrics = self.results.metrics()
        is_reported = head and all(head.metrics.get(name) == metrics.get(name) for name in ("eval_step", "eval_nodes"))
        return b"" if is_reported else self.newest_details()

    def _pins(self) -> Pins:
        scores = self.scores
        agreed_id = scores.agreed.head.manifest_id if scores.agreed else None
        kept = self.warm_start() if self.keeps_warm_start else None
        warm_start = [kept.version] if kept else []
        return Pins(
            states=scores.kept,
            preferred=scores.preferred,
            manifest_id=agreed_id,
            recoverable=tuple(
                filter(None, (*(best.version for best in self.unsaved_best), scores.preferred, *warm_start))
            ),
            lasting=(
                *(
                    best.version
                    for best in self.unsaved_best
                    if best.reward != UNSCORED or best.version == self._spared
                ),
                *warm_start,
            ),
        )

    def _head_moved(self, move: HeadMove) -> None:
        if move.is_switch:
            self._history_of = None
            self._forget_after(move.fork_step)
            self.results.read(move.head.metrics if move.head else {})
        if move.head is not None and move.head.learner != self._me:
            self._read(move.head)
        if move.branch or move.is_switch:
            self._record({}, is_reset=move.is_reset)
        if move.is_switch:
            self.scores.on_move(self._versions.head)
        self.scores.end_at(self._last_step())
        for manifest_id in move.branch:
            self.scores.moved(self._head(manifest_id), self._head(self._versions.tree.link(manifest_id).parent_id))

    def _forget_after(self, fork_step: int) -> None:
        """Drop the scores and completions of a branch that the head has left, since other versions have its steps now."""
        if self.results.newest is not None and self.results.newest.step > fork_step:
            self.results.forget_newest()
        self.scores.forget_after(fork_step)
        forget_evaluated(self._evaluated, fork_step)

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
