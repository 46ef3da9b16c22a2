"""Compares the versions of a run by their held-out scores: the best one, and a plateau. Pure.

Scores stay comparable across a successor unless it changes the data, prompts, rewards, tools, temperature, length limit,
stop strings, `eval.prompts` or `revision`. A reward may also depend on `learner.last_version` or the size of groups. After
a change of these, earlier scores count unless the successor's first version now scores clearly differently. That check needs
both scores of that version, so `export --best` also warns if the code reads `trainer_state`.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import fmean

from p2prl.evaluation.conditions import reward_step
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.evaluation.scores import Measurement
from p2prl.recipe import Recipe

CLEAR_ERRORS = 2.0  # standard errors of a difference
PLATEAU_SCORES = 8
Run = Sequence[tuple[Recipe, History]]  # a recipe, then the one that trained its first version, and so on


def deciding_scores(recipe: Recipe, history: History) -> dict[int, Measurement]:
    """Return the figure that ranks each reliably scored version: its reward, or the function `eval.best_by`."""
    return measurements(recipe, history.reliable())


def measurements(recipe: Recipe, scores: Mapping[int, Score], best_by: str | None = None) -> dict[int, Measurement]:
    if not (name := recipe.eval.best_by if best_by is None else best_by):
        return {step: Measurement(score.reward, score.error, step) for step, score in scores.items()}
    sign = sign_of(recipe, name)
    return {
        step: Measurement(sign * score.functions[name], score.function_errors.get(name, 0.0), step)
        for step, score in scores.items()
        if name in score.functions
    }


def is_penalty(recipe: Recipe, function: str) -> bool:
    """Whether a reward function has a negative weight."""
    return dict(zip(recipe.reward.functions, recipe.reward.weights, strict=False)).get(function, 1.0) < 0


def sign_of(recipe: Recipe, function: str) -> int:
    return -1 if is_penalty(recipe, function) else 1


def score_name(recipe: Recipe) -> str:
    """Return what people are told that `deciding_scores` are."""
    if not (name := recipe.eval.best_by):
        return "held-out reward"
    return f"{'negated ' if is_penalty(recipe, name) else ''}held-out score of {name}"


def comparable(run: Run) -> dict[int, Score]:
    """Return the reliable scores in the order of their steps, back to the last change of what they measure."""
    current, history = run[0]
    scores = history.reliable()
    for (recipe, history), (earlier, earlier_history) in pairwise(run):
        if history.judged_from or _measure(recipe) != _measure(earlier):
            break
        start = recipe.start.step
        before = earlier_history.up_to(start).reliable()
        # Few reward functions depend on these settings. The version that both recipes scored shows whether these do.
        may_differ = recipe.has_reward_code and _reward_context(recipe) != _reward_context(earlier)
        measured = (measurements(current, each) for each in (scores, before))
        both = sorted(each[start] for each in measured if start in each)
        if may_differ and both and is_clearly_worse(both[0], both[-1]):
            break
        scores = before | scores
    return {step: scores[step] for step in sorted(scores)}


def _measure(recipe: Recipe) -> dict[str, object]:
    return recipe.model_dump(
        include={
            "revision": True,
            "model": True,
            "environment": True,
            "tools": True,
            "reward": {"hash", "functions", "weights", "format", "models"},
            "sampling": {"max_new_tokens", "temperature", "stop"},
            "eval": {"prompts"},
        }
    )


def _reward_context(recipe: Recipe) -> tuple[int, int, int]:
    return reward_step(recipe), recipe.sampling.group_size, recipe.eval.completions


def highest(scores: Iterable[Measurement]) -> Measurement | None:
    """Of equal scores, the later one wins."""
    return max(scores, key=lambda score: (score.reward, score.step), default=None)


def best_trained(scores: Iterable[Measurement]) -> Measurement | None:
    return highest(score for score in scores if score.step)


def is_clearly_worse(score: Measurement, other: Measurement, num_errors: float = CLEAR_ERRORS) -> bool:
    """An error of 0 is one that is not known, and is taken to be like the other's."""
    own_error = score.error or other.error
    if not score.reward and other.error:  # the error of rewards that are all 0 assumes a scale of 1
        own_error = min(own_error, other.error)
    error = math.hypot(own_error, other.error or score.error)
    return other.reward - score.reward > num_errors * error


def plateau_since(scores: Sequence[Measurement]) -> int | None:
    """Return the first step of the run's second half, if that half has many scores and they have not risen."""
    half = [score for score in scores if 2 * score.step >= scores[0].step + scores[-1].step]
    if len(half) < PLATEAU_SCORES:
        return None
    middle = len(half) // 2
    latest = fmean(score.reward for score in half[middle:])
    gain = latest - fmean(score.reward for score in half[:middle])
    # All scores have the same prompts, so their own errors overstate how much they differ by chance.
    noise = fmean(abs(later.reward - earlier.reward) for earlier, later in pairwise(half))
    was_as_high = latest <= max(score.reward for score in scores if score.step <= half[0].step)
    return half[0].step if was_as_high and gain <= noise / math.sqrt(middle) else None
