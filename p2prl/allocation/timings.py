"""The leader's measurements of each learner's throughput and latency, from which it plans steps. No I/O, no clock.

What a peer announces counts only until it has been measured. A member that gets no work can't be measured, so its times
are forgotten after some steps, which earns it a trial. That wait doubles with each trial that does not last.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from p2prl.allocation.gradients import Estimate, Learner
from p2prl.allocation.supply import MIN_S
from p2prl.runtime.bounded import BoundedDict

TIMING_HISTORY = 3  # An estimate is the median of this many measurements.
MIN_BACKOFF_STEPS = 4  # An unused member gets its first new trial after this many steps.
MAX_BACKOFF_STEPS = 64  # The exponential backoff ends at this many steps.
MAX_LEARNERS = 256
# A member's fixed costs count up to this share of the leader's time for its own work unit.
MAX_FIXED_SHARE = 1 / 3


class Claim(NamedTuple):
    """Times that follow from announced speeds and links. `slowness` is relative to the leader."""

    slowness: float = 1.0
    load_s: float = 0.0
    send_s: float = 0.0


def _recent() -> deque[float]:
    return deque(maxlen=TIMING_HISTORY)


@dataclass
class _Times:
    token_s: deque[float] = field(default_factory=_recent)
    num_tokens: deque[float] = field(default_factory=_recent)  # These are the sizes of the units behind `token_s`.
    send_s: deque[float] = field(default_factory=_recent)
    load_s: deque[float] = field(default_factory=_recent)
    num_unused: int = 0  # The learner was left out of this many steps in a row.
    num_used: int = 0
    retry_after: int = MIN_BACKOFF_STEPS


class Timings:
    def __init__(self, leader: str) -> None:
        self._leader = leader
        self._times = BoundedDict[str, _Times](MAX_LEARNERS)
        self._alone_token_s = _recent()
        self._apply_token_s = 0.0
        self._add_s = _recent()
        self._finish_s = _recent()

    def _of(self, peer: str) -> _Times:
        if peer not in self._times:
            self._times[peer] = _Times()
        return self._times[peer]

    def record_load_time(self, peer: str, took_s: float) -> None:
        """Record the time from the end of a step until a member could compute with its version."""
        self._of(peer).load_s.append(took_s)

    def record_compute_time(self, peer: str, num_tokens: float, took_s: float) -> None:
        """Record the time from the assignment of a work unit until its gradient was ready."""
        self._of(peer).token_s.append(max(took_s, MIN_S) / num_tokens)
        self._of(peer).num_tokens.append(num_tokens)

    def record_upload_time(self, peer: str, took_s: float) -> None:
        self._of(peer).send_s.append(took_s)

    def record_failure(self, peer: str) -> None:
        """Leave a member out until its next trial."""
        self.record_compute_time(peer, 1.0, math.inf)

    def record_add_time(self, took_s: float) -> None:
        self._add_s.append(took_s)

    def record_optimiser_time(self, num_tokens: float, took_s: float) -> None:
        """Record the time in which the optimiser has made a version from the summed gradients of a step."""
        self._apply_token_s = took_s / num_tokens

    def record_lone_step(self, num_tokens: float, took_s: float) -> None:
        self._alone_token_s.append(max(took_s, MIN_S) / num_tokens)
        self._of(self._leader).token_s.clear()

    def record_overrun(self, by_s: float) -> None:
        self._finish_s.append(max(0.0, by_s))

    def after_step(self, delivered: Collection[str]) -> None:
        """Record any step, with the learners whose gradients it used."""
        for peer, times in self._times.items():
            is_left_out = peer not in delivered and bool(times.token_s)
            times.num_unused = times.num_unused + 1 if is_left_out else 0
            times.num_used = times.num_used + 1 if peer in delivered else 0
            if times.num_used > 2 * TIMING_HISTORY:
                times.retry_after = MIN_BACKOFF_STEPS
            if times.num_unused >= times.retry_after:
                times.retry_after = min(2 * times.retry_after, MAX_BACKOFF_STEPS)
                times.num_unused = 0
                times.token_s.clear()
                times.send_s.clear()
                self._finish_s.clear()

    def token_s(self, peer: str) -> float:
        """Return a learner's expected time for a token, which is infinite until it has been measured."""
        return _expected(self._of(peer).token_s, math.inf)

    @property
    def alone_token_s(self) -> float:
        """The time for a token in a lone step. Later work units bound it, since a process's first step may be slow."""
        gradient_token_s = max(self._of(self._leader).token_s, default=math.inf)
        return min(median_low(self._alone_token_s), gradient_token_s + self._apply_token_s)

    def estimate(self, members: Mapping[str, Claim], waited_s: float) -> Estimate | None:
        """Estimate a step that begins `waited_s` after the last one ended. None until the leader has made one alone."""
        if not self._alone_token_s:
            return None
        own_token_s = median_low(self._of(self._leader).token_s or [self.alone_token_s])
        learners = {self._leader: Learner(own_token_s)}
        max_fixed_s = MAX_FIXED_SHARE * own_token_s * max(self._of(self._leader).num_tokens, default=0.0)
        for peer, claim in members.items():
            times = self._of(peer)
            token_s, fixed_s = _split_costs(times, own_token_s * max(1.0, claim.slowness), max_fixed_s)
            learners[peer] = Learner(
                token_s=token_s,
                ready_s=max(0.0, median_low(times.load_s or [claim.load_s]) - waited_s),
                send_s=fixed_s + _expected(times.send_s, claim.send_s),
            )
        return Estimate(
            leader=self._leader,
            learners={peer: learner for peer, learner in learners.items() if math.isfinite(learner.token_s)},
            alone_token_s=self.alone_token_s,
            add_s=median_low(self._add_s or [0.0]),
            finish_s=median_low(self._finish_s) if len(self._finish_s) > 1 else 0.0,
        )


def _split_costs(times: _Times, claimed_token_s: float, max_fixed_s: float) -> tuple[float, float]:
    """Return a member's time for a token, and its fixed costs.

    Time beyond the announced speed counts as a fixed cost, up to `max_fixed_s`. Otherwise a small unit would make a member
    whose engine shares its GPU look slow, and its next unit would be smaller still.
    """
    units = [*zip(reversed(times.token_s), reversed(times.num_tokens), strict=False)][::-1]
    fixed_s = [min(max(0.0, token_s - claimed_token_s) * size, max_fixed_s) for token_s, size in units]
    variable_s = [token_s - each / size for (token_s, size), each in zip(units, fixed_s, strict=True)]
    return _expected(variable_s, claimed_token_s), median_low(fixed_s or [0.0])


def _expected(times: Sequence[float], claimed: float) -> float:
    """Return an estimate that rises at once and falls slowly, since a straggler delays the whole step."""
    return max(times[-1], median_low(times)) if times else claimed
