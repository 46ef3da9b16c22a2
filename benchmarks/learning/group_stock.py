"""The rollouts of a virtual swarm, and the time in which a machine would generate them.

A volunteer in a crowd samples one group at a time, which takes a CPU about twice as long for each group as a full batch.
So the real engine samples full batches, and times a single group now and then. Other sizes are interpolated.
"""

from collections import deque
from statistics import median

import numpy

from benchmarks.harness.lockstep import Lockstep
from p2prl.records import Group
from p2prl.step_records import DeltaBase

WORKER_ROWS = 64  # A worker samples at most so many completions at once, since one core gets no faster with more.
SINGLE_EVERY = 8  # One batch in so many has a single group.
NUM_TIMES = 5  # A time is the median of so many measurements.


class GroupStock:
    def __init__(self, node: Lockstep, seed: int) -> None:
        self.max_groups = max(1, WORKER_ROWS // node.recipe.sampling.group_size)
        self.load_s = 0.0  # The engine loaded its last version in this time.
        self._node = node
        self._seed = seed
        self._groups = deque[tuple[Group, float]]()
        self._times = {size: deque[float](maxlen=NUM_TIMES) for size in (1, self.max_groups)}
        self._num_groups = 0
        self._num_batches = 0

    async def take(self, state: DeltaBase, num_groups: int) -> list[tuple[Group, float]]:
        """Return new groups of a version, each with the time of its scoring."""
        node = self._node
        if node.rollouts.engine.version != state.version:
            before_s = node.cpu_s.total()
            await node.load(state)
            self.load_s = node.cpu_s.total() - before_s
            self._groups.clear()
        while len(self._groups) < num_groups or not all(self._times.values()):
            await self._generate(1 if self._num_batches % SINGLE_EVERY == 1 else self.max_groups)
        return [self._groups.popleft() for _ in range(num_groups)]

    def batch_s(self, num_groups: int) -> float:
        return float(numpy.interp(num_groups, [*self._times], [*map(median, self._times.values())]))

    @property
    def group_s(self) -> float:
        """The time for each group of a full batch."""
        return self.batch_s(self.max_groups) / self.max_groups

    async def _generate(self, num_groups: int) -> None:
        node = self._node
        counters = range(self._num_groups, self._num_groups + num_groups)
        self._num_groups += num_groups
        self._num_batches += 1
        before_s = node.cpu_s.total()
        scoring_before_s = node.scoring_s
        groups = await node.generate(counters, self._seed, is_auditable=True)
        scoring_s = node.scoring_s - scoring_before_s
        self._times[num_groups].append(node.cpu_s.total() - before_s - scoring_s)
        scoring_s += await node.admit(groups)
        self._groups += ((group, scoring_s / len(groups)) for group in groups)
