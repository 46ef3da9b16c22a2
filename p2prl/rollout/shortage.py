"""Decide when an engine that a shortage of memory has reduced is planned anew. Pure.

An engine sizes its cache at its start, so only a restart finds out whether the memory is back. Restarts cost minutes, and
each one that does not help doubles the wait for the next.
"""

import math

from p2prl.engines import GIB
from p2prl.planning.engine import Plan

FIRST_WAIT_S = 600.0
STEADY_WAITS = 4  # A restart counts as having helped after this many waiting times without a shortage.


class Shortage:
    def __init__(self) -> None:
        self._roomiest: Plan | None = None
        self._wait_s = FIRST_WAIT_S
        self._retried_at = -math.inf
        self.retry_at = math.inf

    def planned(self, plan: Plan, now: float) -> None:
        """Note a shortage if `plan` is worse than the one for which most memory was free, or than an idle GPU's."""
        best = self._roomiest = self._roomiest or plan
        lost_bytes = best.free_bytes - plan.free_bytes
        # With the same free memory, the engine has halved its own cache. A small loss is the trainer's CUDA context.
        if plan.is_reduced or (plan.is_worse_than(best) and (lost_bytes == 0 or lost_bytes > GIB)):
            self.began(now)
        if lost_bytes < 0:
            self._roomiest = plan

    def began(self, now: float) -> None:
        if now - self._retried_at > STEADY_WAITS * self._wait_s:
            self._wait_s = FIRST_WAIT_S
        self.retry_at = min(self.retry_at, now + self._wait_s)

    def restarted(self, now: float) -> None:
        """Note a start without the limits of an earlier shortage."""
        if now >= self.retry_at:
            self._wait_s *= 2
            self._retried_at = now
        self.retry_at = math.inf

    def forget_plans(self) -> None:
        """Call when another engine or setting takes over, whose plans can't be compared with the earlier ones."""
        self._roomiest = None
