"""Tracks whether this machine can do a learner's duties, so that a leader that can't steps down for one that can.

A duty has a setback when it fails several times in a row for a while, and one success ends the row. A single bad group
therefore causes no setback. Only a leader's steps are successes in training, so a committee member's failures add up.

Nodes announce their number of setbacks, and those with the fewest rank first for the lead. It therefore
reaches a healthy learner however many are broken. Where all fail, as with a shared judge, it moves ever more rarely.

What anybody with a new key could cause does not count. That covers a new key's episodes, those that were lost with a
process that another group ended, and a full environment server. It also covers a new key's groups on which the reward code
fails, unless that code has not worked yet, or also fails on a group that it scored before.
"""

import math
from dataclasses import dataclass
from typing import Literal

from p2prl.runtime.clock import Clock

Duty = Literal["train", "fit long prompts", "score", "host episodes", "check groups"]
MIN_FAILURES = 5  # in a row; the search for one bad group makes at most three
PATIENCE_S = 30.0  # doubled with each setback
MAX_DOUBLINGS = 3
REST_S = 20.0  # after a setback, in which another learner is elected
FORGET_S = 3600.0  # after the last failure: a node that no longer leads may never get to show that it works again


@dataclass
class _Row:
    """Failures of one duty without a success in between. `since` is the first of them, or the last setback."""

    since: float
    last_at: float
    num_failures: int = 0
    num_setbacks: int = 0


class Fitness:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rows: dict[Duty, _Row] = {}
        self._setback_at = -math.inf
        self.why = ""  # of the last setback

    @property
    def num_setbacks(self) -> int:
        return sum(row.num_setbacks for row in self._recent_rows().values())

    @property
    def should_step_down(self) -> bool:
        return self._clock.monotonic() - self._setback_at < REST_S

    def keeps_failing(self, duty: Duty) -> bool:
        return duty in self._rows and self._rows[duty].num_failures >= MIN_FAILURES

    def worked(self, duty: Duty) -> None:
        self._rows.pop(duty, None)

    def failed(self, duty: Duty, why: str) -> None:
        now = self._clock.monotonic()
        self._rows = self._recent_rows()
        row = self._rows.setdefault(duty, _Row(since=now, last_at=now))
        row.last_at = now
        row.num_failures += 1
        if self.keeps_failing(duty) and now - row.since >= PATIENCE_S * 2 ** min(row.num_setbacks, MAX_DOUBLINGS):
            row.since = now
            row.num_setbacks += 1
            self._setback_at = now
            self.why = f"it can't {duty}: {why[:200]}"

    def _recent_rows(self) -> dict[Duty, _Row]:
        now = self._clock.monotonic()
        return {duty: row for duty, row in self._rows.items() if now - row.last_at < FORGET_S}
