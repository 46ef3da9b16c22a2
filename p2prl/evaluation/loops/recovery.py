"""Lets the leader undo a collapse of the held-out score, by publishing the best weights again as the next version.

The published scores only raise a suspicion. The leader's own engine then scores the best version and the head, one right
after the other. So neither a member's false scores nor a change in the judge can cause a recovery. A leader without a
working engine waits for more scores instead, and requires that the rewards of its own batches have fallen too.

In a public swarm, the leader undoes the run's first collapse at once. After a further one, it leaves other learners time to
stop it. They do that only for a deep fall, so it undoes whatever they have let pass.

The score must be absolute (`evaluation/levels.py`), since a ranking's level falls as the model improves. The restored version
is a verified ancestor of a valid head, and thus never one that the owner has revoked.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from statistics import fmean
from typing import NamedTuple

from p2prl.core.context import NodeContext
from p2prl.errors import P2prlError, StoreError
from p2prl.evaluation import collapse
from p2prl.evaluation.best import find_best, find_kept
from p2prl.evaluation.curves.curve_table import Source
from p2prl.evaluation.loops.cross_check import MIN_VALIDATORS
from p2prl.evaluation.ranking import sign_of
from p2prl.evaluation.results import Score
from p2prl.evaluation.store import EvaluationStore
from p2prl.peers.store import Peers
from p2prl.records import Hash, Version
from p2prl.step_records import AUTOMATIC_RATE, FUNCTION_REWARD, RESTORED_STEP, DeltaBase
from p2prl.versions.store import Versions
from p2prl.versions.sync.weights import WeightsFetcher
from p2prl.versions.weight_files import why_state_invalid

MAX_PAUSE = 16  # A suspicion that the leader can't confirm is checked again after at most so many evaluations.
NEAR_SHARE = 0.25  # A version that lacks at most this share of the run's gain is as good as the best one.
PATIENCE = 8  # If no peer supplies the best version for so many evaluations, the best one that is here will do.
LEFT_TO_VALIDATORS = 8  # For so many evaluations, other learners may stop a public leader for a further collapse.
RECENT = 32  # The newest scores are looked for among so many scheduled evaluations.
UNSCORED_EVALUATIONS = 4  # A leader without an engine waits until so many in a row show a collapse.
MORE_PROMPTS = 4  # Held-out scores that leave a collapse in doubt are followed by this multiple of training prompts.
MAX_MORE_PROMPTS = 1024

# This scores a version on so many training prompts, or with 0 on the held-out ones.
Scorer = Callable[[Version, int], Awaitable[Score]]


class Target(NamedTuple):
    """The version to go back to, with its published score, and the head under which it was chosen."""

    version: Version
    score: float
    head_id: Hash


class Restoration(NamedTuple):
    weights: DeltaBase
    score: float


class CollapseRecovery:
    def __init__(
        self, context: NodeContext, peers: Peers, versions: Versions, weights: WeightsFetcher, store: EvaluationStore
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._weights = weights
        self._store = store
        self._examined: object = None
        self._confirmed: Target | None = None
        self._next_check_step = 0
        self._pause = 1
        self._engine_step: int | None = None  # The engine was last ready to score under this head.
        self._is_scoring = False
        self.lacks_best = False  # Whether this node should fetch the best version, to undo a collapse.

    async def examine(self, score: Scorer) -> None:
        """Look at any new evaluation, and check a collapse with the engine's `score`. Only the leader calls this."""
        await self._examine(score)
        self._engine_step = self._versions.head.step

    async def examine_without_engine(self) -> None:
        """Do so if this node has no engine, or if that has failed for several evaluations."""
        step = self._versions.head.step
        self._engine_step = step if self._engine_step is None else self._engine_step
        is_silent = step - self._engine_step > UNSCORED_EVALUATIONS * self._context.recipe.eval.every
        if not self._context.generates or (is_silent and not self._is_scoring):
            await self._examine(None)

    async def _examine(self, score: Scorer | None) -> None:
        recipe = self._context.recipe
        store = self._store
        if not recipe.undoes_collapses or store.history is self._examined:
            return
        self._examined = store.history
        try:
            num_evaluations = UNSCORED_EVALUATIONS if score is None else collapse.NUM_EVALUATIONS
            target = self._suspicion(LEFT_TO_VALIDATORS if self._is_left_to_validators() else num_evaluations)
            if target and score:
                self._is_scoring = True
                await self._check(target, score)
            elif target and self._training_shows(target):
                await self._provide(target.version)
                self._confirmed = target
                self._context.log.info("the score has collapsed", best_step=target.version.step)
        except (P2prlError, OSError) as error:
            self._context.log.warning("a collapse of the score can't be checked", why=str(error)[:200])
        finally:
            self._is_scoring = False

    def _suspicion(self, num_evaluations: int) -> Target | None:
        recipe = self._context.recipe
        versions = self._versions
        scores = {step: each for step, each in self._store.history.reliable().items() if step >= recipe.warm_start_step}
        values = {step: collapse.deciding_value(recipe, score) for step, score in scores.items()}
        peak = max(values, key=values.__getitem__, default=None)
        self.lacks_best = False
        if peak is None or self._store.doubt():
            return None
        first = self._first_score()
        latest = self._latest_scores(after=max(peak, versions.recoveries_so_far.last_step))

        def has_lasted(count: int) -> bool:
            return len(latest) >= count and collapse.may_have_collapsed(recipe, first, scores[peak], latest[-count:])

        if not has_lasted(num_evaluations):
            self._pause = 1
            self._next_check_step = 0
            return None
        kept = find_best(self._context.home.states)
        warm_start = self._store.warm_start()
        candidates = filter(None, (kept and kept.version, warm_start and warm_start.version, versions.base))
        here = [version for version in candidates if version.step in values and self._is_ancestor(version)]
        best = max(here, key=lambda version: values[version.step], default=None)
        gain = values[peak] - collapse.deciding_value(recipe, first)
        self.lacks_best = best is None or values[peak] - values[best.step] > NEAR_SHARE * abs(gain)
        if best is None or (self.lacks_best and not has_lasted(PATIENCE)):
            return None
        is_due = versions.head.step >= self._next_check_step and self._confirmed is None
        may_restore = versions.recoveries_so_far.allows(values[best.step])
        return Target(best, values[best.step], versions.head_id) if is_due and may_restore else None

    def _is_left_to_validators(self) -> bool:
        infos = self._peers.infos()
        others = set(self._context.rosters.learners()) & infos.keys() - {self._context.me}
        num_validators = sum(infos[peer].role == "full" for peer in others)
        return bool(self._versions.recoveries_so_far.last_step) and num_validators >= MIN_VALIDATORS

    def _training_shows(self, target: Target) -> bool:
        """Whether the latest batches, which this node has scored itself, have lost half as much as the published scores."""
        newest = self._latest_scores(after=target.version.step)[-1]
        loss = target.score - collapse.deciding_value(self._context.recipe, newest)
        before = self._training_value(until=target.version.step)
        after = self._training_value(until=self._versions.head.step)
        return after is not None and after < (target.score if before is None else before) - loss / 2

    def _training_value(self, until: int) -> float | None:
        """Return the deciding reward in the steps between two evaluations, so that higher is better."""
        recipe = self._context.recipe
        name = FUNCTION_REWARD + recipe.eval.best_by if recipe.eval.best_by else "reward"
        first = max(until - recipe.eval.every, recipe.warm_start_step) + 1
        rows = (row.record.metrics for row in self._store.table.between(first, until))
        rewards = [metrics[name] for metrics in rows if name in metrics]
        return sign_of(recipe, recipe.eval.best_by) * fmean(rewards) if rewards else None

    def _first_score(self) -> Score:
        """The gain of a warm start is no part of what a collapse can lose, and no recovery undoes it."""
        first_step = self._context.recipe.warm_start_step
        return next(score for step, score in self._store.comparable.items() if step >= first_step)

    def _latest_scores(self, after: int) -> list[Score]:
        """The store's own history is only a sample, whose last two scores may be far apart."""
        section = self._context.recipe.eval
        last = self._versions.head.step
        recent = self._store.table.history(max(after + 1, last - RECENT * section.every), last, len(section.sets))
        return [score for score in recent.scores.values() if score.is_reliable(self._store.history.usually_unscored)]

    async def _check(self, target: Target, score: Scorer) -> None:
        """The best version comes first: a judge that returns between the two scores then favours the head."""
        recipe = self._context.recipe
        head = self._versions.head
        first = self._first_score()
        self._next_check_step = head.step + self._pause * recipe.eval.every
        self._pause = min(2 * self._pause, MAX_PAUSE)
        with self._versions.reading(head, target.version):
            await self._provide(target.version)
            best = await score(target.version, 0)
            newest = await score(head, 0)
            min_loss = collapse.loss_of_collapse(recipe, first, best, [newest])
            is_in_doubt = collapse.has_lost(recipe, best, newest, min_loss / 2, num_errors=0.0)
            if is_in_doubt and not collapse.has_lost(recipe, best, newest, min_loss):
                num_prompts = min(MORE_PROMPTS * recipe.eval.prompts, MAX_MORE_PROMPTS)
                best = await score(target.version, num_prompts)
                newest = await score(head, num_prompts)
        are_reliable = all(each.is_reliable(self._store.history.usually_unscored) for each in (best, newest))
        has_collapsed = are_reliable and collapse.has_lost(recipe, best, newest, min_loss)
        is_confirmed = has_collapsed and not self._store.doubt()  # Scoring these two may have shown a ranking.
        self._confirmed = target if is_confirmed else None
        self._context.log.info(
            "the score has collapsed" if is_confirmed else "scoring again shows no collapse",
            best_step=target.version.step,
            best_reward=round(best.reward, 4),
            newest_reward=round(newest.reward, 4),
        )

    def forget(self) -> None:
        """Drop a confirmation, which holds only while this node leads."""
        self._confirmed = None
        self._examined = None
        self._engine_step = None
        self.lacks_best = False

    @contextlib.asynccontextmanager
    async def restoring(self) -> AsyncIterator[Restoration | None]:
        """Give the weights that the next version must have, if it is to undo a collapse."""
        versions = self._versions
        target = self._confirmed
        self._confirmed = None
        if target is None or not self._is_current(target):
            yield None
            return
        with versions.reading(target.version):
            await self._provide(target.version)
            yield Restoration(DeltaBase(target.version, str(versions.state_path(target.version))), target.score)

    def metrics(self, restoration: Restoration | None) -> dict[str, float]:
        """Return what the version after the head says about recoveries."""
        before = self._versions.recoveries_so_far
        if restoration is None:
            return before.in_metrics()
        step = restoration.weights.version.step
        after = before.after_restoring(self._versions.head.step + 1, restoration.score)
        # The automatic rate goes back too, since its latest measurements are those of a broken policy.
        rate = self._store.table.get(step).record.metrics.get(AUTOMATIC_RATE, 0.0)
        is_automatic = self._context.recipe.learner.has_automatic_rate
        return after.in_metrics() | {RESTORED_STEP: float(step)} | ({AUTOMATIC_RATE: rate} if is_automatic else {})

    def _is_current(self, target: Target) -> bool:
        versions = self._versions
        if not (versions.is_head_valid and versions.tree.is_on_chain(versions.head_id, target.head_id)):
            return False
        return versions.recoveries_so_far.last_step <= versions.tree.link(target.head_id).version.step

    def _is_ancestor(self, version: Version) -> bool:
        """A row from before an absence proves nothing, since the owner may have gone back behind it meanwhile."""
        row = self._store.table.get(version.step)
        return version == self._versions.base or (row.source == Source.VERIFIED and row.record.version == version)

    async def _provide(self, version: Version) -> None:
        """Make a kept version's weights available at their usual path. Raises P2prlError or OSError."""
        versions = self._versions
        if not self._is_ancestor(version):
            raise StoreError(f"version {version} is not an ancestor of the head")
        if versions.has_state(version):
            return
        saved = [
            each.path for each in find_kept(self._context.home.states) if each.version == version and each.is_saved
        ]
        if not saved:
            await self._weights.rebuild(version)
        elif why := await asyncio.to_thread(why_state_invalid, saved[0], version.hash):
            saved[0].unlink()  # A peer's copy then replaces it.
            raise StoreError(f"the kept weights of version {version} are damaged: {why}")
        else:
            versions.files.link_state(saved[0], version.hash)
