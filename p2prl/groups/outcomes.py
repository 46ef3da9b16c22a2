"""What became of this node's own rollout groups: for its owner, and for its in-flight quota. No I/O, no clock.

A group is in flight until it is trained on or given up, and the quota limits how many a worker has. In screening, the
leader picks among surplus groups (`allocation.screening`).
"""

import math
from collections import Counter, deque
from statistics import fmean, median, median_low

TRAINED = ""  # an outcome; the others are reasons for giving a group up
SCREENED_OUT = "screened_out"  # the group lost in screening, which counts as used and not as wasted
PASSED_OVER = "passed_over"  # the leader had the group in time, and it grew too old there
UNDONE = "undone"  # The group was sampled before a warm start or a recovery, which says nothing about its worker.
REMOVED = "removed"  # The owner has shut out its worker.
QUEUE_S = "queue_s"  # in a manifest's metrics: the mean time from the admission of its groups to its publication
REMEMBERED = 16  # outcomes kept
NUM_TIMINGS = 32  # timing samples kept
ROUNDS = 3  # rounds kept; a round is one group's time in flight, which starts after the previous round ended
ROUND_MARGIN = 2.0  # the first group of a round is one of its quickest
MIN_STRETCH = 1.25  # less is noise
MAX_STRETCH = 8.0


class Outcomes:
    """Recent outcomes and in-flight times of this node's groups. Times are monotonic seconds."""

    def __init__(self, now: float) -> None:
        self.num_trained = 0
        self.num_screened_out = 0
        self.used_at = now  # when a group was last trained on or screened out, or the node started
        self.admitted_at = float("-inf")
        self.quarantined_by = ""  # the leader that last reported this node as quarantined
        self.num_lost_in_a_row = 0
        self._recent = deque[str](maxlen=REMEMBERED)
        self._flights_s = deque[float](maxlen=NUM_TIMINGS)
        self._queues_s = deque[float](maxlen=NUM_TIMINGS)
        self._rounds_s = deque[float]([0.0], maxlen=ROUNDS)  # flights that don't overlap in time
        self._round_began_at = now

    def trained(self, now: float, flight_s: float) -> None:
        """Count a group that this node saw in a version `flight_s` after making it."""
        self.num_trained += 1
        self._used(TRAINED, now, flight_s)

    def screened_out(self, now: float, flight_s: float) -> None:
        self.num_screened_out += 1
        self._used(SCREENED_OUT, now, flight_s)

    def _used(self, outcome: str, now: float, flight_s: float) -> None:
        self.used_at = now
        self.num_lost_in_a_row = 0
        self._recent.append(outcome)
        self._flights_s.append(flight_s)
        if now - flight_s >= self._round_began_at:
            self._rounds_s.append(flight_s)
            self._round_began_at = now

    def saw_version(self, queue_s: float) -> None:
        """Record the QUEUE_S metric of a new version, whoever generated its groups; 0 means unknown."""
        if 0 < queue_s < math.inf:
            self._queues_s.append(queue_s)

    def lost(self, reason: str) -> None:
        self.num_lost_in_a_row += 1
        self._recent.append(reason)

    def recent(self) -> Counter[str]:
        """Count the outcomes of the last REMEMBERED groups."""
        return Counter(self._recent)

    def stretch(self, sampling_s: float) -> float:
        """Return by how much the network lengthens the time that a group is in flight, from 1 to MAX_STRETCH.

        A quota of groups in flight gives a worker a rate of quota / time in flight (Little's law). That time includes the
        group's way to the leader and the version's way back, so without this factor a distant worker would contribute a
        fraction of what an equal one nearby does.

        An outage delays all groups in flight, but only once. A delay therefore counts only when it recurs in a later round:
        otherwise every worker would flood the leader as soon as it is back.
        """
        if not self._flights_s or not self._queues_s:
            return 1.0
        flight_s = min(median(self._flights_s), ROUND_MARGIN * median_low(self._rounds_s))
        factor = (sampling_s + flight_s) / (sampling_s + fmean(self._queues_s))
        return min(factor, MAX_STRETCH) if factor >= MIN_STRETCH else 1.0
