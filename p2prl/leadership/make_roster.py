"""Make the founder's next roster, and write rosters as text. Pure.

A roster is the founder's signed list of the peers that may be learners, each with an expiry time. An expired learner stays
listed, so that its versions remain valid, until the founder rolls back to an earlier version.
"""

import base64
from collections.abc import Collection

from p2prl.errors import ConfigError
from p2prl.records import Hash, Roster, RosterLearner

HEAD = "p2prl-roster:"  # the prefix of a roster as text
HELPERS_HEAD = "p2prl-helpers:"  # that of a list of helpers
MAX_LEARNERS = 64


def make_roster(
    before: Roster | None,
    now: float,
    *,
    until: float = 0.0,
    add: Collection[str] = (),
    revoke: Collection[str] = (),
    go_on_from: Hash | None = None,
) -> Roster:
    """Return the roster that follows `before`.

    `until` becomes the expiry time of all current learners and of those in `add`. If there are none of either, the founder
    is renewing late, and the learners that expired last get it. `go_on_from` discards all versions after that one.
    """
    number = 1 if before is None else before.number + 1
    expiry = {} if before is None else {learner.peer_id: learner.expires_at for learner in before.learners}
    if until:
        current = [peer for peer, expires_at in expiry.items() if expires_at > now]
        last = max(expiry.values(), default=0)
        last_expired = [peer for peer, expires_at in expiry.items() if expires_at == last > 0]
        expiry |= dict.fromkeys(current if current or add else last_expired, int(until))
    expiry |= dict.fromkeys(add, int(until)) | dict.fromkeys(revoke, 0)  # 0 is expired on any clock
    start, since = (bytes(32), 0) if before is None else (before.go_on_from, before.since)
    if go_on_from is not None:
        start = go_on_from
        since = number  # versions after `start` are valid only if made under this roster or a later one
        expiry = {peer: expires_at for peer, expires_at in expiry.items() if expires_at > now}
    if len(expiry) > MAX_LEARNERS:
        raise ConfigError(
            f"a roster can name {MAX_LEARNERS} learners, also counting those of the past; this one has {len(expiry)}. "
            "To drop those of the past, go on from a version: p2prl swarm revoke PEER --go-on-from STEP"
        )
    return Roster(number, tuple(RosterLearner(*entry) for entry in expiry.items()), start, since)


def to_text(signed: bytes, head: str = HEAD) -> str:
    return head + base64.urlsafe_b64encode(signed).decode()


def from_text(text: str, head: str = HEAD) -> bytes:
    """Return the signed roster, not verified yet. Raises ConfigError."""
    try:
        if text.strip().startswith(head):
            return base64.b64decode(text.strip().removeprefix(head), b"-_", validate=True)
    except ValueError:
        pass
    raise ConfigError(f"this is not a valid roster: it must be the whole text that begins with {head}")
