"""Decides whether a step explores its failed groups. No I/O.

Exploring lowers the answers of a group whose rewards are low for its batch. That is right only where a low reward means
a wrong answer. It may also mean a tie under a ranking, a task with a smaller scale, or a judge that was down.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.environments.display import ScoredTrajectory
from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.levels import doubt_about
from p2prl.groups.rewards import Range
from p2prl.learning_signal import EqualRewards, exploring_pays
from p2prl.recipe import Recipe
from p2prl.records import Group
from p2prl.step_records import RewardLevels


def low_means_wrong(recipe: Recipe, levels: RewardLevels, groups: Sequence[Group], reward_range: Range) -> bool:
    """Whether the groups only pass or fail, by absolute functions that all gave a value.

    The range remembers earlier steps, so rewards of two tasks' scales don't count merely because a batch has two values.
    """
    trajectories = [each for group in groups for each in group.trajectories]
    rows = [each.by_function for each in trajectories if isinstance(each, ScoredTrajectory)]
    weights = zip(recipe.reward.functions, recipe.reward.all_weights, strict=True)
    values = {name: {row.get(name) for row in rows} for name, weight in weights if weight}
    changing = [name for name, given in values.items() if len(given) > 1]
    is_complete = all(None not in values[name] for name in changing)
    passes_or_fails = all(each.reward in reward_range for each in trajectories)
    return passes_or_fails and is_complete and not doubt_about(recipe, TOTAL, levels, changing)


class Exploring:
    """Holds the leader's latest decision."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self.is_allowed = False

    def decide(self, levels: RewardLevels, groups: Sequence[Group], reward_range: Range) -> None:
        """Built-in graders are absolute and share one scale. Code that calls a judge may pay 0 while that is down."""
        recipe = self._context.recipe
        evidence = self._context.trust.rewards
        may_fail = evidence.may_call_judge or evidence.is_erratic
        self.is_allowed = exploring_pays(groups) and (
            not recipe.has_reward_code or (not may_fail and low_means_wrong(recipe, levels, groups, reward_range))
        )

    def narrow(self, declared: EqualRewards) -> EqualRewards:
        """Return which groups with equal rewards the next step is likely to learn from."""
        return declared if self.is_allowed else replace(declared, short_failures=False)
