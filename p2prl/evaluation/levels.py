"""Decides whether the level of a score can be trusted to tell how good a model is. Pure.

That takes evidence for each reward function in the score (`trust/reward_evidence.py`), unless the function has had one value
in all that is compared. Built-in graders score each completion by itself, and need none.
"""

import shlex
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from p2prl.evaluation.results import Score
from p2prl.recipe import Recipe
from p2prl.step_records import RewardLevels


@dataclass(frozen=True)
class Doubt:
    """The functions of a score that were seen to compare completions, and those that may. It is false if there are none."""

    comparing: tuple[str, ...] = ()
    unproven: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.comparing or self.unproven)

    def __str__(self) -> str:
        if self.comparing:
            return (
                f"the reward from {', '.join(self.comparing)} is relative to the other completions of a group, so its "
                "level does not tell how good the model is"
            )
        return (
            f"nothing shows that the reward from {', '.join(self.unproven)} is absolute. If it ranks the completions of a "
            "group, its level does not tell how good the model is"
        )


def doubt_about(recipe: Recipe, column: str, levels: RewardLevels, changing: Collection[str]) -> Doubt:
    """`column` is a reward function, or "" for their weighted sum. `changing` has those whose values have differed."""
    weights = zip(recipe.reward.functions, recipe.reward.all_weights, strict=True)
    counted = [name for name, weight in weights if name == column or (weight and not column)]
    open_names = [name for name in counted if name in changing and name not in levels.absolute | levels.comparing]
    return Doubt(tuple(name for name in counted if name in levels.comparing), tuple(open_names))


def changing_in(recipe: Recipe, scores: Iterable[Score]) -> set[str]:
    """Return the functions whose means differ between some scores. A score without any such means counts with its total."""
    scores = list(scores)
    return {
        name
        for name in recipe.reward.functions
        if len({score.functions.get(name) if score.functions else score.reward for score in scores}) > 1
    }


def remedy(recipe: Recipe, levels: RewardLevels, doubt: Doubt) -> tuple[str, str]:
    """Return the advice that gives a run a score which can be trusted, with {} for its command, and that command.

    A run with an end gets room for two more evaluations, since it may have finished when the founder reads this.
    """
    end = recipe.learner.last_version
    room = f" --set learner.last_version={end + 2 * recipe.eval.every}" if end else ""
    others = [name for name in recipe.reward.functions if name in levels.absolute]
    if not doubt.comparing:
        fix = "if that code scores each completion by itself, the founder can let evaluations do the same with {}"
        fix += ". If not, name a function that does in eval.best_by" + (f" ({', '.join(others)})" if others else "")
        return fix, f"p2prl recipe continue --set eval.completions=1{room}"
    if others:
        fix = f"the founder can judge versions by an absolute function ({', '.join(others)}), as with {{}}"
        return fix, f"p2prl recipe continue --set eval.best_by={shlex.quote(others[0])}{room}"
    fix = (
        "the founder can add a function that scores each completion by itself to the reward file, and judge versions "
        "by it with {}, which gives it a weight of 0"
    )
    return fix, f"p2prl recipe continue EDITED.toml --trust-code --set eval.best_by=FUNCTION{room}"
