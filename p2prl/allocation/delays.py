"""Ranks workers by how stale their rollouts are when they reach this node. No I/O, no clock.

A group's delay is the number of versions between the start of its generation and its arrival here. A worker's tier follows
from the running mean of its delays, and slower tiers may begin fewer groups (`demand.py`). Ranking workers rather than
finished groups keeps the choice blind to the length of a completion, and wastes no group.
"""

from bisect import bisect
from collections import Counter
from typing import NamedTuple

TIER_BOUNDS = (1.5, 3.5, 9.5)  # These mean delays, in versions, separate the tiers.
NUM_TIERS = len(TIER_BOUNDS) + 1
SMOOTHING = 0.25  # The newest delay has this weight in a worker's exponential moving average.
MAX_WORKERS = 16_384  # Beyond this number, the worker that has been silent longest is forgotten.


class Tier(NamedTuple):
    num_workers: int
    delay: float  # This is the mean delay of the tier's workers.


class Delays:
    def __init__(self) -> None:
        self._means: dict[str, float] = {}
        self._arrivals = Counter[str]()  # `take_arrivals` resets these counts.
        self._counts = [0] * NUM_TIERS
        self._sums = [0.0] * NUM_TIERS

    def observe(self, worker: str, delay: int) -> None:
        before = self._means.get(worker, delay)
        self._forget(worker)
        self._means[worker] = before + SMOOTHING * (delay - before)
        self._count(self._means[worker], +1)
        self._arrivals[worker] += 1
        self.keep_newest(MAX_WORKERS)

    def take_arrivals(self) -> Counter[str]:
        """Return how many groups of each ranked worker have arrived since the last call."""
        arrivals = self._arrivals
        self._arrivals = Counter()
        return arrivals

    def keep_newest(self, num_workers: int) -> None:
        """Forget all but the workers that were heard last, so that those who left don't count for ever."""
        while len(self._means) > num_workers:
            worker = next(iter(self._means))
            self._forget(worker)
            del self._arrivals[worker]

    def tier_of(self, worker: str) -> int | None:
        """Return the worker's tier, 0 for the freshest; None if no group of it is known."""
        mean = self._means.get(worker)
        return None if mean is None else bisect(TIER_BOUNDS, mean)

    def tiers(self) -> list[Tier]:
        """Return all tiers, the freshest first. An empty one has its lowest delay."""
        rows = zip(self._counts, self._sums, (0.0, *TIER_BOUNDS), strict=True)
        return [Tier(count, max(lowest, total / count) if count else lowest) for count, total, lowest in rows]

    def _forget(self, worker: str) -> None:
        if worker in self._means:
            self._count(self._means.pop(worker), -1)

    def _count(self, mean: float, sign: int) -> None:
        tier = bisect(TIER_BOUNDS, mean)
        self._counts[tier] += sign
        self._sums[tier] += sign * mean
