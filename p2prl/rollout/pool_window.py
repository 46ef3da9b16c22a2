"""Limit how many pools a worker samples at once, so that larger groups don't become staler ones. No I/O, no clock.

Without pools, a worker samples at most `max_in_flight` plain groups together. That many completions are always allowed. More
make a GPU efficient, but on a CPU they only delay each other and arrive in bursts, and every new version makes the engine
process all of them again. So the limit is steered towards batches that take about as long as a version.
"""

from p2prl.recipe import Recipe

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
        if pool_size > self._group_size and num_versions != 1:
            changed = self._num_completions * (1 / CHANGE if num_versions else CHANGE)
            self._num_completions = max(self._least, min(changed, self._most))
