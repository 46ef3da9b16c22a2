"""Make the founder's next roster, and write rosters as text. Pure.

A learner whose time is over stays in the roster, so that its versions go on to count, until the founder goes
back to an earlier version.
"""

import base64
import binascii
from collections.abc import Collection

from p2prl.errors import ConfigError
from p2prl.records import Hash, Roster, RosterLearner

HEAD = "p2prl-roster:"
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
    """Return the roster after `before`. With `until`, all learners of today and those in `add` get that time.

    Where there is none today, and none is added, those get it whose time ended last: the founder is late.
    `go_on_from` gives up all versions after that one.
    """
    number = 1 if before is None else before.number + 1
    times = {} if before is None else {learner.peer_id: learner.expires_at for learner in before.learners}
    if until:
        today = [peer for peer, expires_at in times.items() if expires_at > now]
        last = max(times.values(), default=0)
        late = [peer for peer, expires_at in times.items() if expires_at == last > 0]
        times |= dict.fromkeys(today if today or add else late, int(until))
    times |= dict.fromkeys(add, int(until)) | dict.fromkeys(revoke, 0)  # whatever the time is on the founder's clock
    start, since = (bytes(32), 0) if before is None else (before.go_on_from, before.since)
    if go_on_from is not None:
        start = go_on_from
        since = number
        times = {peer: expires_at for peer, expires_at in times.items() if expires_at > now}
    if len(times) > MAX_LEARNERS:
        raise ConfigError(
            f"a roster can name {MAX_LEARNERS} learners, also counting those of the past; this one has {len(times)}. "
            "To drop those of the past, go on from a version: p2prl swarm revoke PEER --go-on-from STEP"
        )
    return Roster(number, tuple(RosterLearner(*each) for each in times.items()), start, since)


def to_text(signed: bytes) -> str:
    return HEAD + base64.urlsafe_b64encode(signed).decode()


def from_text(text: str) -> bytes:
    """Return the signed roster, not verified yet. Raises ConfigError."""
    try:
        if text.strip().startswith(HEAD):
            return base64.b64decode(text.strip().removeprefix(HEAD), b"-_", validate=True)
    except binascii.Error:
        pass
    raise ConfigError(f"this is no roster: it must be the whole text that begins with {HEAD}")
