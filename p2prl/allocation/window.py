"""Limit how many groups a worker samples at once, so that they don't grow stale. No I/O, no clock.

More groups at once make a GPU efficient, but on a CPU they only delay each other, and every new version makes the engine
process all of them again. They also arrive in bursts, which the leader mistakes for a surplus: it rests its engine, and then
has to wait. So the limit is steered towards batches that take about as long as a version.

A GPU is limited only by its engine's capacity and the quota. A CPU may always sample as many groups as one step has. Where
steps are shared, they get shorter with each node, so a CPU has only its share of a step, as long as it stays efficient.
"""

from p2prl.recipe import Recipe

CHANGE = 1.2  # of the limit, for each batch
EFFICIENT_ROWS = 32  # with fewer completions, a CPU spends most of a decoding step on its fixed costs


class SamplingWindow:
    def __init__(self, recipe: Recipe) -> None:
        learner = recipe.learner
        self._shares_steps = recipe.plans_sharing
        self._is_limited = learner.max_surplus > 1 or recipe.plans_sharing
        self._most = learner.max_in_flight * recipe.sampling.group_size
        self._least = min(self._most, learner.groups_per_step * recipe.sampling.group_size)
        self._num_completions = 0.0

    def max_groups(self, group_size: int, num_nodes: int = 1, *, on_gpu: bool) -> int | None:
        """Return how many groups of this size may be sampled at once; None if only the quota limits them."""
        if on_gpu or not self._is_limited:
            return None
        num_completions = max(self._num_completions, self._least_on_cpu(num_nodes))
        return max(1, int(num_completions / group_size))

    def finished(self, num_versions: int, num_nodes: int = 1) -> None:
        """Take a batch during which so many versions appeared."""
        if num_versions != 1:
            before = max(self._num_completions, self._least_on_cpu(num_nodes))
            self._num_completions = min(before * (1 / CHANGE if num_versions else CHANGE), self._most)

    def _least_on_cpu(self, num_nodes: int) -> float:
        share = max(self._least / num_nodes, min(self._least, EFFICIENT_ROWS))
        return share if self._shares_steps else self._least
