"""Limit how many pools a worker samples at once, so that larger groups don't become staler ones. No I/O, no clock.

Without pools, a worker samples at most `max_in_flight` plain groups together. That many completions are always allowed. More
make a GPU efficient, but only delay each other on a CPU, and every new version makes the engine process all of them again.
So the limit rises while pools are finished within a version, and falls while they take several.
"""

from p2prl.recipe import Recipe

QUICK = 1  # versions that appear while a pool is sampled
SLOW = 3
CHANGE = 1.2  # of the limit, for each batch


class PoolWindow:
    def __init__(self, recipe: Recipe) -> None:
        self._group_size = recipe.sampling.group_size
        self._least = recipe.learner.max_in_flight * self._group_size
        self._most = recipe.learner.max_in_flight * max(recipe.pool_sizes)
        self._num_completions = float(self._least)

    def max_groups(self, pool_size: int) -> int | None:
        """Return how many groups of this size may be sampled at once; None for plain ones, which only the quota limits."""
        return max(1, int(self._num_completions / pool_size)) if pool_size > self._group_size else None

    def finished(self, pool_size: int, num_versions: int) -> None:
        """Take a batch of groups of this size, during which so many versions appeared."""
        if pool_size > self._group_size and not QUICK < num_versions < SLOW:
            changed = self._num_completions * (CHANGE if num_versions <= QUICK else 1 / CHANGE)
            self._num_completions = max(self._least, min(changed, self._most))
