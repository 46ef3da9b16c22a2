"""Choose the next head to sync to, among those that peers announced.

The table is bounded and has the newest head of each announcing peer, its holder. The leader's head comes first, then the
one that has waited longest. A holder that fails gets exponential backoff (the leader only a second), so that a peer that
announces heads without serving them does not block the others.
"""

from collections import OrderedDict

import msgspec

from p2prl.runtime.backoff import backoff_s
from p2prl.runtime.bounded import BoundedDict

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 300.0
MIN_S = 1e-3  # a shorter wait may be below the clock's resolution
MAX_HOLDERS = 64
# The leader gossips a lease, which is a heartbeat with its head, to all nodes at least this often.
REPEAT_S = 10.0
NUM_ASKS = 2  # polls for newer versions within that interval
NEWEST = b"newest"  # in place of a manifest id: the newest version of the peer that relays versions to us


class Candidate(msgspec.Struct, frozen=True):
    """A head and the peer that named it, which is the first to be asked for manifests and pieces."""

    manifest_id: bytes
    holder: str


class _Pause(msgspec.Struct, frozen=True):
    num_failures: int
    until: float


class HeadCandidates:
    """The queue of announced heads, with a backoff for each holder. Callers pass the time."""

    def __init__(self) -> None:
        self._announced: OrderedDict[str, bytes] = OrderedDict()  # the longest waiting first
        self._pauses = BoundedDict[str, _Pause](4 * MAX_HOLDERS)
        self._asks: list[float] = []  # when to ask for NEWEST

    def expect_more(self, now: float) -> None:
        """Schedule polls for NEWEST until the next swarm-wide lease. All nodes poll at about the same moments."""
        self._asks = [now + REPEAT_S * (1 + number) / (1 + NUM_ASKS) for number in range(NUM_ASKS)]

    def announced(self, manifest_id: bytes, holder: str, leader: str) -> None:
        """Remember the head of `holder`. A full table drops the head that has waited longest, but not the leader's."""
        self._announced[holder] = manifest_id
        if len(self._announced) > MAX_HOLDERS:
            del self._announced[next(known for known in self._announced if known not in (leader, holder))]

    def next(self, leader: str, now: float) -> Candidate | None:
        """Remove and return the head to try now."""
        ready = [holder for holder in self._announced if self._ready_at(holder) <= now]
        if leader not in ready and self._asks and self._asks[0] <= now:
            self._asks = [at for at in self._asks if at > now and leader]
            return Candidate(NEWEST, leader) if leader else self.next(leader, now)
        if not ready:
            return None
        holder = leader if leader in ready else ready[0]
        return Candidate(self._announced.pop(holder), holder)

    def any_ready(self, now: float) -> bool:
        """Whether `next` would return a head."""
        return any(self._ready_at(holder) <= now for holder in self._announced)

    def is_ready(self, holder: str, now: float) -> bool:
        """Whether `next` could return a head of this holder."""
        return holder in self._announced and self._ready_at(holder) <= now

    def wait_s(self, now: float) -> float | None:
        """Seconds until a failed head may be tried again, or NEWEST is due; None when there is none."""
        times = [*map(self._ready_at, self._announced), *self._asks]
        return max(MIN_S, min(times) - now) if times else None

    def failed(self, candidate: Candidate, leader: str, now: float) -> None:
        """Schedule another try after a pause, unless the holder names another head before."""
        before = self._pauses.pop(candidate.holder, None)
        num_failures = 1 if before is None or candidate.holder == leader else before.num_failures + 1
        pause_s = backoff_s(num_failures, FIRST_PAUSE_S, LONGEST_PAUSE_S)
        self._pauses[candidate.holder] = _Pause(num_failures, now + pause_s)
        self.resume(candidate, leader)

    def has_failed(self, holder: str) -> bool:
        """Whether the last attempt to follow a head of this holder failed."""
        return holder in self._pauses

    def resume(self, candidate: Candidate, leader: str) -> None:
        """Offer a head again, unless its holder has named another one since."""
        if candidate.holder not in self._announced:
            self.announced(candidate.manifest_id, candidate.holder, leader)

    def done(self, candidate: Candidate) -> None:
        """Clear the pause of a holder that delivered."""
        self._pauses.pop(candidate.holder, None)

    def forgive(self, holder: str) -> None:
        """Try the holder's head without a pause."""
        self._pauses.pop(holder, None)

    def _ready_at(self, holder: str) -> float:
        pause = self._pauses.get(holder)
        return float("-inf") if pause is None else pause.until
