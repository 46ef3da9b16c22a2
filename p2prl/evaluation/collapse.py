"""Decides whether a run has collapsed, and whether going back to some earlier version would undo that. Pure."""

from collections.abc import Sequence

from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.paired import difference, mean_of
from p2prl.evaluation.ranking import sign_of
from p2prl.evaluation.results import Score
from p2prl.recipe import Recipe

NUM_EVALUATIONS = 2  # So many in a row must show a collapse.
LOST_SHARE = 0.5  # A collapse has lost this share of the run's gain.
MARGIN_ERRORS = 1.0  # The loss must exceed that share by so many standard errors.
CLEAR_ERRORS = 3.0  # Any smaller gain or loss may be chance, since the best score is also the luckiest one.


def deciding_value(recipe: Recipe, score: Score) -> float:
    """Return the figure by which the recipe ranks versions, so that higher is better."""
    name = recipe.eval.best_by
    return (mean_of(score, name or TOTAL) or 0.0) * sign_of(recipe, name)


def loss_of_collapse(recipe: Recipe, first: Score, best: Score, later: Sequence[Score]) -> float:
    """Return the least loss that is a collapse: half of the gain from the run's `first` score to `best`.

    A run without a clear gain must lose a quarter of its `_height` instead, so that a dip in its first steps does not count.
    """
    gain = deciding_value(recipe, best) - deciding_value(recipe, first)
    is_clear = gain > CLEAR_ERRORS * difference(best, first, recipe.eval.best_by or TOTAL).error
    return LOST_SHARE * (gain if is_clear else max(gain, _height(recipe, best, later) / 2))


def has_lost(recipe: Recipe, best: Score, later: Score, min_loss: float, num_errors: float = CLEAR_ERRORS) -> bool:
    """Whether `later` has lost more than `min_loss`, and more than so many standard errors."""
    loss = deciding_value(recipe, best) - deciding_value(recipe, later)
    error = difference(later, best, recipe.eval.best_by or TOTAL).error
    return loss > max(num_errors * error, min_loss + MARGIN_ERRORS * error)


def may_have_collapsed(recipe: Recipe, first: Score, best: Score, later: Sequence[Score]) -> bool:
    """Whether all `later` scores look like a collapse. From a low score, few prompts can't prove even a total one."""
    min_loss = loss_of_collapse(recipe, first, best, later)
    return all(has_lost(recipe, best, score, min_loss, MARGIN_ERRORS) for score in later)


def _height(recipe: Recipe, best: Score, later: Sequence[Score]) -> float:
    """Return the best score's distance from 0, or from the poor prompts if that is more, as with rewards of -1 and 1."""
    name = recipe.eval.best_by
    columns = filter(None, (score.details.columns.get(name or TOTAL) for score in (best, *later)))
    values = sorted(mean * sign_of(recipe, name) for column in columns for mean in column.means if mean is not None)
    peak = deciding_value(recipe, best)
    return max(abs(peak), peak - values[len(values) // 4] if values else 0.0)
