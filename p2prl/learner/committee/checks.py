"""Decide which partial gradients the leader recomputes, and whom a mismatch counts against. No I/O, no clock.

A failed check is a strike against the member. One may be chance, since another machine's rounding can put a completion on
the other side of a clipping threshold. A member is barred at its third strike, or at a second one that follows soon.

A check compares two machines, and the faulty one may be the leader. So each leader checks each member until one gradient
matches, and does so again when a learner begins to fail. A leader is outvoted if several learners keep failing and no
member passes.

                          in a public swarm                     among friends, any of whom may lead anyway
    checks look for       cheats and faulty machines            faulty machines
    a strike lasts until  the founder signs a new roster        a gradient matches
                          (a helper's: until it is revoked)
    a barred member       gets no work                          is retried, and all its gradients are checked
    an outvoted leader    tells its owner                       also withdraws its strikes, and bars itself
"""

from collections import Counter
from typing import Literal

from p2prl.records import STRIKES_PER_MEMBER

Standing = Literal["friend", "roster", "stranger"]  # A helper whom the founder has accepted counts as on the roster.

FIRST_PARTIALS = 2  # A learner on the roster has this many of its first gradients checked.
PROBATION = 10  # A stranger has this many checked, and so has any member after a failed check.
CHECKED_SHARE = 1 / 32  # In a public swarm, a gradient is checked with this probability.
STRUCK_SHARE = 1 / 4  # A member with a strike is checked with this higher probability.
REPEAT_WINDOW = 30  # A second failure within this many checks bars a member.
BARRED_AT = STRIKES_PER_MEMBER
MIN_DISSENTERS = 2
INITIAL_STALE_SCORE = 2
MAX_STALE_SCORE = 5


class GradientChecks:
    def __init__(self, leader: str) -> None:
        self._leader = leader
        self.strikes = Counter[str]()
        self.num_partials = Counter[str]()
        self._checks_since_failure: dict[str, int] = {}
        self._stale_scores = Counter[str]()
        self._matching = set[str]()  # These members have passed since a learner last began to fail.
        self._failures_in_a_row = Counter[str]()  # Strangers are left out, since keys cost nothing.

    @property
    def barred(self) -> set[str]:
        return {peer for peer, num in self.strikes.items() if num >= BARRED_AT}

    @property
    def is_outvoted(self) -> bool:
        """Whether the leader's own gradients are probably the wrong ones."""
        num_dissenters = sum(num > 1 for num in self._failures_in_a_row.values())
        return num_dissenters >= MIN_DISSENTERS and not self._matching

    def has_matched(self, peer: str) -> bool:
        return peer in self._matching

    def should_check(self, peer: str, standing: Standing, chance: float, *, is_required: bool = False) -> bool:
        """Count a gradient that has arrived, and return whether to recompute it. `chance` is uniform from 0 to 1."""
        self.num_partials[peer] += 1
        is_suspect = self._stale_scores[peer] > 0 or self._checks_since_failure.get(peer, PROBATION) < PROBATION
        if standing == "friend":
            is_picked = self.strikes[peer] > 0 or self.strikes[self._leader] > 0
        else:
            is_new = self.num_partials[peer] <= (PROBATION if standing == "stranger" else FIRST_PARTIALS)
            is_picked = is_new or chance < (STRUCK_SHARE if self.strikes[peer] else CHECKED_SHARE)
        is_due = is_required or is_suspect or is_picked
        if is_due and peer in self._checks_since_failure:
            self._checks_since_failure[peer] += 1
        return is_due

    def record_staleness(self, peer: str, looks_old: bool) -> bool:
        """Return whether the member evidently computes with the previous version's weights.

        A gradient `looks_old` if it fits those weights better. The first such result sets the member's stale score to
        INITIAL_STALE_SCORE. While that is positive, every gradient is checked and moves it up or down by 1.
        """
        score = self._stale_scores[peer]
        score = min(max(score + 1, INITIAL_STALE_SCORE), MAX_STALE_SCORE) if looks_old else max(score - 1, 0)
        self._stale_scores[peer] = score
        return score == MAX_STALE_SCORE

    def record_match(self, peer: str, standing: Standing) -> None:
        """Record that a nonzero gradient has passed its check, which vouches for both machines."""
        self._matching.add(peer)
        self._failures_in_a_row.pop(peer, None)
        if standing == "friend":
            self.strikes -= Counter((peer, self._leader))

    def record_failure(self, peer: str, standing: Standing) -> None:
        is_soon = self._checks_since_failure.get(peer, REPEAT_WINDOW) < REPEAT_WINDOW
        self.strikes[peer] = BARRED_AT if is_soon else min(self.strikes[peer] + 1, BARRED_AT)
        self._checks_since_failure[peer] = 0
        if standing == "stranger":
            return
        if peer not in self._failures_in_a_row:
            self._matching.clear()
        self._failures_in_a_row[peer] += 1
        if standing == "friend" and self.is_outvoted:
            for accused in self._failures_in_a_row:
                del self.strikes[accused]
            self.strikes[self._leader] = BARRED_AT

    def forget_comparisons(self) -> None:
        """Start anew under another term or roster, since machines may have broken or been repaired meanwhile."""
        self._matching.clear()
        self._failures_in_a_row.clear()
