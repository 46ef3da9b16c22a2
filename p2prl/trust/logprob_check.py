"""Detects false behaviour log-probs, by a test that stale data cannot trigger.

However stale the sampler q and whatever the policy p, E_q[p(y) / q(y)] <= 1 for a completion y sampled from q. So each ratio
is an e-value: evidence against the hypothesis that the reported log-probs are true. The statistic is the Shiryaev-Roberts sum
of their products from every completion on, R_n = (1 + R_{n-1}) w_n. An honest worker exceeds 1e9 at most once in 1e9
completions on average (Shin, Ramdas and Rinaldo, arXiv 2203.03532, e-SR). A worker that reports very unlikely completions,
to make one weight dominate the step, exceeds it with its first completions.

The bound holds for all completions of a worker, but only some are trained on: a slow worker's short completions are in time
more often than its long ones, and the policy may have moved towards short ones. MARGIN for each completion allows for that,
and for rounding in the engine.

The table is bounded; a ratio that is not finite is ignored; honest completions, whose ratios are mostly small, earn
no credit for false ones.
"""

import math
from collections.abc import Sequence

LOG_LIMIT = math.log(1e9)
MARGIN = 0.1
MAX_WORKERS = 4096


class LogprobCheck:
    """Keeps the statistic of each worker."""

    def __init__(self) -> None:
        self._statistics: dict[str, float] = {}

    def log_statistic(self, worker: str) -> float:
        """Return the log of the worker's statistic."""
        return self._statistics.get(worker, -math.inf)

    def is_implausible(self, worker: str, log_ratios: Sequence[float]) -> bool:
        """Whether the worker's log-probs are implausible after these completions. If so, its statistic starts again."""
        statistic = updated_statistic(self._statistics.pop(worker, -math.inf), log_ratios)
        if statistic > LOG_LIMIT:
            return True
        if len(self._statistics) >= MAX_WORKERS:
            del self._statistics[min(self._statistics, key=self._statistics.__getitem__)]
        self._statistics[worker] = statistic
        return False


def updated_statistic(log_statistic: float, log_ratios: Sequence[float]) -> float:
    """Return the log of the statistic R after these completions. It starts at -inf."""
    for log_ratio in log_ratios:
        if math.isfinite(log_ratio):
            log_statistic = _log1p_exp(log_statistic) + log_ratio - MARGIN
    return log_statistic


def _log1p_exp(value: float) -> float:
    return value if value > 40.0 else math.log1p(math.exp(value))
