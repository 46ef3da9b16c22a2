"""Detect workers that cherry-pick their prompts or random numbers.

Both are derived from a group's counter (its worker's serial number for it) and its first policy version, so a worker
could try many and keep those it likes.
Two sequential likelihood-ratio tests, with the statistic of `logprob_check`, look for that:

* Counters. An honest worker's are consecutive, but a learner misses some groups and a restart skips some counters. The null
  hypothesis is that at least one in MAX_SKIPPED groups arrives, and that one gap in CRASH_ONE_IN is arbitrary. A worker
  that picks among a few hundred counters or more is detected after some groups.
* Versions. An honest worker's later counter has an older version only after a rollback. That is common for a worker that
  picks among recent versions.

Detection refuses no group, and a worker is cleared when its counters are consecutive again. The tables are bounded.
"""

import math
from collections import deque

from p2prl.trust.logprob_check import MAX_WORKERS, updated_statistic

MAX_SKIPPED = 32
CRASH_ONE_IN = 20
OLDER_VERSION_PROBABILITY = 0.3  # probability that a cherry-picked version is older than the previous group's
LOG_LIMIT = math.log(1e4)  # detection threshold of either statistic
HISTORY_LENGTH = 64  # counters kept for each worker


class CounterCheck:
    def __init__(self) -> None:
        self._history: dict[str, deque[tuple[int, int]]] = {}  # by worker: recent (counter, step) pairs
        self._log_statistics: dict[str, tuple[float, ...]] = {}  # by worker: (counter test, version test)

    def add(self, worker: str, counter: int, step: int = 0) -> None:
        """Update both tests with a group's counter and the step of its first version."""
        history = self._history.pop(worker, None) or deque(maxlen=HISTORY_LENGTH)
        self._history[worker] = history  # reinserted as the most recently used
        nearest, nearest_step = min(history, key=lambda other: abs(counter - other[0]), default=(counter, step))
        history.append((counter, step))
        if nearest != counter:
            goes_back = (counter - nearest) * (step - nearest_step) < 0
            version_ratio = (
                OLDER_VERSION_PROBABILITY * CRASH_ONE_IN
                if goes_back
                else (1 - OLDER_VERSION_PROBABILITY) / (1 - 1 / CRASH_ONE_IN)
            )
            log_ratios = (log_likelihood_ratio(abs(counter - nearest)), math.log(version_ratio))
            statistics = self._log_statistics.get(worker, (-math.inf,) * 2)
            self._log_statistics[worker] = tuple(  # bounded, so that a worker can be cleared
                min(updated_statistic(statistic, [log_ratio]), 2 * LOG_LIMIT)
                for statistic, log_ratio in zip(statistics, log_ratios, strict=True)
            )
        if len(self._history) > MAX_WORKERS:
            evicted = next(iter(self._history))
            del self._history[evicted]
            self._log_statistics.pop(evicted, None)

    def is_cherry_picking(self, worker: str) -> bool:
        """Whether either test finds that the worker cherry-picks."""
        return any(statistic > LOG_LIMIT for statistic in self._log_statistics.get(worker, ()))


def log_likelihood_ratio(gap: int) -> float:
    """Return the log-likelihood ratio of cherry-picked to honest, for a counter `gap` away from the nearest one seen."""
    p_picked = 1 / (gap * (gap + 1))  # a heavy-tailed distribution over gaps, which sums to 1
    arrival_rate = max(1 / gap, 1 / MAX_SKIPPED)
    p_honest = arrival_rate * (1 - arrival_rate) ** (gap - 1)  # the maximum likelihood under the null hypothesis
    return math.log(p_picked / ((1 - 1 / CRASH_ONE_IN) * p_honest + p_picked / CRASH_ONE_IN))
