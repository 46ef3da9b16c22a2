"""Reputations of workers: the mean of a beta posterior over the verdicts (admitted or refused) on their rollout groups.

A key (peer id) is new until enough of its groups were trained on, and proven after that. An audit checks that a group was
really sampled from the policy.

Only refusals that honest nodes don't cause count against a peer, so a late group does not. A peer with a low score is
quarantined: all its groups are refused. Evidence decays exponentially, so that a repaired node leaves quarantine by
itself. The table is bounded; the peer with the least evidence is evicted.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache

import msgspec
from blake3 import blake3

from p2prl.records import Verdict

PRIOR_GOOD = 4.0
PRIOR_BAD = 1.0
HALF_LIFE_S = 3600.0
QUARANTINE_BELOW = 0.4
MAX_PEERS = 4096

# Reasons for refusal (see `admission.REASONS`), by their weight.
# Honest peers have late groups, races and forks; and quarantine must not prolong itself.
INNOCENT = frozenset(
    {
        "too_old",
        "unknown_version",
        "weights_gone",
        "duplicate",
        "quarantined",
        "unscored",
        "unknown_host",
        "learner_failed",
    }
)
# Only a dishonest or broken node causes these: wrong rewards, prompts that it was not assigned.
GRAVE = frozenset({"wrong_reward", "wrong_prompt", "bad_lottery", "counter_reused", "wrong_maker", "undrawn"})
GRAVE_WEIGHT = 4.0
# These prove a forged group: quarantine, however good the peer's earlier groups were.
PROVEN = frozenset({"unlikely_draws", "undrawn_maker", "breaks_step"})
PROVEN_SCORE = 0.25


class Reputation(msgspec.Struct, frozen=True):
    """Good and bad verdicts on a peer, decayed as of `at` (unix seconds)."""

    good: float = 0.0
    bad: float = 0.0
    at: float = 0.0


class VerdictCounts(msgspec.Struct):
    """Groups of one peer that were admitted and refused here since this daemon started."""

    admitted: int = 0
    refused: int = 0


def after_verdict(reputation: Reputation, admitted: bool, reason: str, now: float) -> Reputation:
    """Return the reputation after one more verdict."""
    good, bad = _decayed(reputation, now)
    if admitted:
        good += 1.0
    elif reason in PROVEN:
        # Just enough bad evidence to bring the score down to PROVEN_SCORE.
        bad = max(bad, (PRIOR_GOOD + good) / PROVEN_SCORE - PRIOR_GOOD - PRIOR_BAD - good)
    elif reason not in INNOCENT:
        bad += GRAVE_WEIGHT if reason in GRAVE else 1.0
    return Reputation(good, bad, max(now, reputation.at))


def score(reputation: Reputation, now: float) -> float:
    """Return the expected share of good groups: 0.8 for an unknown peer."""
    good, bad = _decayed(reputation, now)
    return (PRIOR_GOOD + good) / (PRIOR_GOOD + PRIOR_BAD + good + bad)


def quarantined(reputation: Reputation, now: float) -> bool:
    """Whether to refuse all groups of this peer for now."""
    return score(reputation, now) < QUARANTINE_BELOW


class Reputations:
    """The reputations of all peers."""

    def __init__(self, known: Mapping[str, Reputation]) -> None:
        self._reputations = dict(known)
        self._counts: dict[str, VerdictCounts] = {}
        self._changed: set[str] = set()

    def record_verdict(self, peer: str, verdict: Verdict, now: float) -> bool:
        """Count a verdict; True when it puts the peer into quarantine."""
        before = self.of(peer)
        after = after_verdict(before, verdict.admitted, verdict.reason, now)
        if peer not in self._reputations and len(self._reputations) >= MAX_PEERS:
            weakest = min(
                self._reputations, key=lambda each: (self._reputations[each].bad, self._reputations[each].good)
            )
            del self._reputations[weakest]
            self._counts.pop(weakest, None)
        self._reputations[peer] = after
        self._changed.add(peer)
        counts = self._counts.setdefault(peer, VerdictCounts())
        counts.admitted += verdict.admitted
        counts.refused += not verdict.admitted
        return quarantined(after, now) and not quarantined(before, now)

    def of(self, peer: str) -> Reputation:
        return self._reputations.get(peer, Reputation())

    def counts(self, peer: str) -> VerdictCounts:
        return self._counts.get(peer, VerdictCounts())

    def num_good(self, peer: str, now: float) -> float:
        """Return the number of good groups since this daemon started, or before, when more of these have not decayed."""
        return max(float(self.counts(peer).admitted), _decayed(self.of(peer), now)[0])

    def take_changed(self) -> dict[str, Reputation]:
        """Return the reputations that changed since the last call."""
        changed = {peer: self._reputations[peer] for peer in self._changed if peer in self._reputations}
        self._changed.clear()
        return changed


def _decayed(reputation: Reputation, now: float) -> tuple[float, float]:
    decay = 0.5 ** (max(0.0, now - reputation.at) / HALF_LIFE_S)
    return reputation.good * decay, reputation.bad * decay


MAX_KEYS = 8192  # proven ones, and as many others


@lru_cache(maxsize=MAX_KEYS)
def short_peer_hash(peer: str) -> bytes:
    """Return the 8-byte hash by which a manifest names a group's worker."""
    return blake3(peer.encode()).digest(length=8)


class TrainedKeys:
    """Counts the groups of each key that versions were trained on, up to the number that makes a key proven.

    Learners audit the first groups of a key before they train on them, and sign the manifests. So every node can count
    audited groups without an audit of its own, and a key's reputation outlives a leader.

    Invariants: the tables are bounded, and keys with few groups never displace a proven one.
    """

    def __init__(self, proven_after: int, saved: bytes = b"") -> None:
        counts = msgspec.msgpack.decode(saved, type=dict[bytes, int]) if saved else {}
        self._proven_after = proven_after
        # The position in the run at which each key was proven. It is saved as the excess over `proven_after`.
        self._proven = {tag: count - proven_after for tag, count in counts.items() if count >= proven_after}
        self._new = {tag: count for tag, count in counts.items() if count < proven_after}

    def count(self, peer: str) -> int:
        tag = short_peer_hash(peer)
        return self._proven_after if tag in self._proven else self._new.get(tag, 0)

    def add(self, tags: Iterable[bytes], position: int = 0) -> bool:
        """Count a group for each tag; return whether a count changed. The longest idle key is evicted."""
        is_changed = False
        for tag in tags:
            is_changed |= tag not in self._proven
            count = self._new.pop(tag, 0) + 1
            if tag in self._proven or count >= self._proven_after:
                self._proven[tag] = self._proven.pop(tag, position)
            else:
                self._new[tag] = count
            for table in (self._proven, self._new):
                if len(table) > MAX_KEYS:
                    del table[next(iter(table))]
        return is_changed

    def keep_proven_by(self, position: int) -> None:
        """Forget all keys but those that were proven at this position in the run, or before."""
        self._proven = {tag: proven_at for tag, proven_at in self._proven.items() if proven_at <= position}
        self._new = {}

    def to_bytes(self) -> bytes:
        proven = {tag: self._proven_after + position for tag, position in self._proven.items()}
        return msgspec.msgpack.encode(proven | self._new)
