"""Choose the members of the leader's committee, which of them learn instead of drawing, and which parts to check. No I/O.

In: eligible peers by rank; the members that delivered parts; how long the leader waited for groups. Out: the members.

Invariants: a member keeps its seat until the next review, since starting a learner takes long. A peer that announces a high
speed and delivers nothing gives way to all others, and one that lied has no seat. One false part may be chance:
another machine's rounding can put an answer on the other side of a clip.
"""

from collections import Counter
from collections.abc import Collection, Sequence

REVIEW_S = 300.0
IDLE_S = 900.0  # of rounds without a part of a member
STARVED, FED = 0.25, 0.05  # time that the leader waited for groups, in steps
FIRST_PARTS, PROBATION = 2, 10  # parts that are all checked: the roster's first; a stranger's, or after a false one
CHECKED_SHARE = 1 / 32  # of the other parts
FIRST_DOUBT, MAX_DOUBT = 2, 5  # see `is_behind`
FORGIVEN = 30  # checks, after which a false part no longer counts


class Seats:
    def __init__(self, num_seats: int) -> None:
        self.members: tuple[str, ...] = ()
        self.barred: set[str] = set()
        self._num_seats = self._num_learning = num_seats
        self.num_parts: Counter[str] = Counter()
        self._since_false: dict[str, int] = {}  # checks
        self._doubts: Counter[str] = Counter()
        self._idle_s: dict[str, float] = {}
        self._review_at: float | None = None

    def fill(self, ranked: Sequence[str], seated: Collection[str], now: float) -> None:
        """Seat the first of the peers, and between two reviews those that are `seated`, by this leader or the last."""
        if self._review_at is None:
            self._review_at = now + REVIEW_S
        elif now >= self._review_at:
            self._review_at, seated = now + REVIEW_S, ()
        able = [peer for peer in ranked if peer not in self.barred]
        able.sort(key=lambda peer: (peer not in seated, self._idle_s.get(peer, 0.0) // IDLE_S))
        self.members = tuple(able[: self._num_seats])

    def gets_lots(self, peer: str, stops_drawing: bool) -> bool:
        """Whether a peer is to learn now. `stops_drawing`: its engine would have to leave the GPU."""
        return peer not in self.barred and peer in self.members[: self._num_learning if stops_drawing else None]

    def is_to_check(self, peer: str, is_stranger: bool, chance: float) -> bool:
        """Count a part that is here, and return whether to compute it again. `chance` is a random number from 0 to 1."""
        self.num_parts[peer] += 1
        is_new = self.num_parts[peer] <= (PROBATION if is_stranger else FIRST_PARTS)
        is_doubted = self._doubts[peer] > 0 or self._since_false.get(peer, PROBATION) < PROBATION
        is_due = is_new or is_doubted or chance < CHECKED_SHARE
        if is_due and peer in self._since_false:
            self._since_false[peer] += 1
        return is_due

    def is_behind(self, peer: str, looks_old: bool) -> bool:
        """Note a part that passed its check, and return whether too many looked old to be chance.

        One that looks old raises a doubt. While there is one, all parts are checked, and each adds 1 or takes 1 off.
        """
        doubt = self._doubts[peer]
        doubt = self._doubts[peer] = min(max(doubt + 1, FIRST_DOUBT), MAX_DOUBT) if looks_old else max(doubt - 1, 0)
        return doubt == MAX_DOUBT

    def sent_false_part(self, peer: str) -> None:
        if self._since_false.get(peer, FORGIVEN) < FORGIVEN:
            self.barred.add(peer)
        self._since_false[peer] = 0

    def after_step(self, delivered: Collection[str], step_s: float, waited_s: float) -> None:
        """Let one more member draw if groups were missing, and one more learn if they were waiting."""
        for peer in self.members[: self._num_learning]:
            self._idle_s[peer] = 0.0 if peer in delivered else self._idle_s.get(peer, 0.0) + step_s
        if waited_s > STARVED * step_s:
            self._num_learning = max(0, min(self._num_learning, len(self.members)) - 1)
        elif waited_s <= FED * step_s:
            self._num_learning = min(self._num_seats, self._num_learning + 1)
