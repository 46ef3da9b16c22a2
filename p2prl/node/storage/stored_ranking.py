"""Rank a home's versions by their held-out scores, across the recipes of a run."""

from p2prl.errors import StoreError
from p2prl.evaluation import levels, ranking
from p2prl.evaluation.results import Score
from p2prl.evaluation.reward_code import assumed_absolute
from p2prl.evaluation.scores import Measurement
from p2prl.node.storage.stored_weights import StoredWeights, format_steps
from p2prl.step_records import RewardLevels


class StoredRanking(StoredWeights):
    def ranked(self, best_by: str | None = None) -> tuple[list[Measurement], set[int]]:
        """Return the run's comparable scores, and the steps of the head's ancestors whose weights are here."""
        here = {0, self.base.step}
        stages = self.run_curves.stages
        for each, stage in zip(self.origins, stages, strict=True):
            steps = each.steps_here()[1:] + ([each.base.step] if each.home.start.exists() else [])
            steps += [kept.version.step] if (kept := each.kept_best()) else []
            here.update(step for step in steps if step <= stage.last)
        return list(ranking.measurements(self.recipe, self._comparable(here), best_by).values()), here

    def _comparable(self, here: set[int]) -> dict[int, Score]:
        return ranking.comparable([(stage.recipe, stage.history(here)) for stage in self.run_curves.stages])

    def reward_levels(self) -> RewardLevels:
        metrics = self.curve_table.get(self.head.step).record.metrics
        return RewardLevels.of(metrics, self.recipe.reward.functions, assumed_absolute(self.recipe, self.home))

    def doubt(self, here: set[int]) -> levels.Doubt:
        changing = levels.changing_in(self.recipe, self._comparable(here).values())
        return levels.doubt_about(self.recipe, self.recipe.eval.best_by, self.reward_levels(), changing)

    def best(self, best_by: str | None = None) -> tuple[int, float]:
        """Return the step and the deciding score of the best trained version whose weights are here. Raises StoreError.

        The versions of earlier recipes count too, as far as their scores are comparable. `best_by` replaces the recipe's.
        """
        scores, here = self.ranked(best_by)
        scores = [score for score in scores if score.step in here]
        if (best := ranking.best_trained(scores) or ranking.highest(scores)) is None:
            here.update(waiting.version.step for waiting in filter(None, [self.unconfirmed_best()]))
            raise StoreError(
                "no version whose weights are here was evaluated on held-out prompts, with rewards for enough of them; "
                f"choose one with --version. There are: {format_steps(sorted(here))}"
            )
        return best.step, best.reward
