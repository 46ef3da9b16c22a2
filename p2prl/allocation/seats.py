"""Release committee members that get no work, since each keeps a trainer in memory. No I/O, no clock."""

from collections.abc import Collection

from p2prl.allocation.timings import MAX_LEARNERS
from p2prl.runtime.bounded import BoundedDict

TRIAL_STEPS = 8  # A member is released after this many steps without work.
TRIAL_S = 600.0  # It is kept for at least this long, so that its trainer can start even if steps are short.
REST_S = 3600.0  # A released member is tried again after this cooldown.


class Seats:
    def __init__(self) -> None:
        self._unused: dict[str, tuple[int, float]] = {}  # Each value has a member's idle steps, and when they began.
        self._rests_until = BoundedDict[str, float](MAX_LEARNERS)

    def after_step(self, members: Collection[str], delivered: Collection[str], now: float) -> None:
        before = {peer: self._unused.get(peer, (0, now)) for peer in members if peer not in delivered}
        self._unused = {}
        for peer, (num_steps, since) in before.items():
            if num_steps >= TRIAL_STEPS and now - since >= TRIAL_S:
                self._rests_until[peer] = now + REST_S
            else:
                self._unused[peer] = num_steps + 1, since

    def is_released(self, peer: str, now: float) -> bool:
        return now < self._rests_until.get(peer, now)
