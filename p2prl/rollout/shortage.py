"""Decide when an engine that a shortage of memory has reduced is planned anew. Pure.

An engine sizes its cache at its start, so only a restart finds out whether the memory is back. Restarts cost minutes, and
each one that does not help doubles the wait for the next.
"""

import math

from p2prl.planning.engine import Plan

FIRST_WAIT_S = 600.0
REDUCED_SHARE = 0.75  # of the roomiest plan's cache; a smaller loss is not worth a restart
CROWDED_SHARE = 0.6  # A desktop and an idle trainer leave more than this share of a GPU free.
STEADY_WAITS = 4  # without a shortage, after which a restart counts as having helped


class Shortage:
    def __init__(self) -> None:
        self._roomiest: Plan | None = None
        self._wait_s = FIRST_WAIT_S
        self._retried_at = -math.inf
        self.retry_at = math.inf

    def planned(self, plan: Plan, now: float) -> None:
        """Note a shortage if `plan` is worse than the one for which most memory was free, or its GPU is crowded."""
        best = self._roomiest = self._roomiest or plan
        is_other_kind = (plan.engine, plan.dtype) != (best.engine, best.dtype)
        if plan.free_bytes < CROWDED_SHARE * plan.total_bytes:  # There may be no better plan yet to compare it with.
            self.began(now)
        if plan.free_bytes > best.free_bytes or plan.base_bytes > best.base_bytes:
            self._roomiest = plan
        elif is_other_kind or plan.batch_tokens < REDUCED_SHARE * best.batch_tokens:
            self.began(now)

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
        """Call when another engine takes over, whose plans can't be compared with the earlier ones."""
        self._roomiest = None
