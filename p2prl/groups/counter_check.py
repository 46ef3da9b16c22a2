"""Finds workers that choose the counters of their groups: these give the prompts, and the random numbers of all tokens.

Counters follow on, but learners don't see every group, and a restart skips some. So each group is a bet at fair odds against
the hypothesis that at least one in MAX_SKIPPED groups arrives and that one time in CRASHES anything may happen, as in
`logprob_check`. Who chooses among a few hundred counters or more is found after some groups.

A group's first version gives prompt and numbers too. A later counter has an older version only where the training went back,
so a second bet is against workers that choose among the last versions.

Gaps never refuse a group; a worker whose counters follow on again is cleared; the tables are bounded.
"""

import math
from collections import deque

from p2prl.groups.logprob_check import MAX_WORKERS, after

MAX_SKIPPED = 32
CRASHES = 20
CHOSEN_BACK = 0.3  # share of chosen versions that are older than the one before
LOG_LIMIT = math.log(1e4)
REMEMBERED = 64  # counters of each worker


class CounterCheck:
    def __init__(self) -> None:
        self._seen: dict[str, deque[tuple[int, int]]] = {}
        self._levels: dict[str, tuple[float, ...]] = {}  # of the bets on counters and on versions

    def add(self, worker: str, counter: int, step: int = 0) -> None:
        """Take the counter of a group, and the step of its first version."""
        seen = self._seen.pop(worker, None) or deque(maxlen=REMEMBERED)
        self._seen[worker] = seen  # the last one in the table now
        near, near_step = min(seen, key=lambda other: abs(counter - other[0]), default=(counter, step))
        seen.append((counter, step))
        if near != counter:
            goes_back = (counter - near) * (step - near_step) < 0
            odds = CHOSEN_BACK * CRASHES if goes_back else (1 - CHOSEN_BACK) / (1 - 1 / CRASHES)
            bets = (log_bet(abs(counter - near)), math.log(odds))
            levels = self._levels.get(worker, (-math.inf,) * 2)
            self._levels[worker] = tuple(  # bounded, so that a worker can be cleared
                min(after(level, [bet]), 2 * LOG_LIMIT) for level, bet in zip(levels, bets, strict=True)
            )
        if len(self._seen) > MAX_WORKERS:
            forgotten = next(iter(self._seen))
            del self._seen[forgotten]
            self._levels.pop(forgotten, None)

    def are_chosen(self, worker: str) -> bool:
        return any(level > LOG_LIMIT for level in self._levels.get(worker, ()))


def log_bet(gap: int) -> float:
    """Return the log of the bet on a counter that is so far from the nearest one seen."""
    chosen = 1 / (gap * (gap + 1))
    arrives = max(1 / gap, 1 / MAX_SKIPPED)
    by_chance = arrives * (1 - arrives) ** (gap - 1)  # the greatest under the hypothesis
    return math.log(chosen / ((1 - 1 / CRASHES) * by_chance + chosen / CRASHES))
