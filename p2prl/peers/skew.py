"""Compare this node's clock with the swarm's, and decide whether it is so far off that the node must stop.

Offsets are our clock minus a peer's, in seconds, each measured in a call of our own.

The median decides, so a dishonest minority has no effect. A node stops only when at least three peers agree.
"""

import math
from collections.abc import Mapping
from enum import StrEnum
from statistics import median

import msgspec

MAX_SKEW_S = 3.0
WITNESSES = 3
FIX = "set it by NTP (timedatectl set-ntp true)"


class SkewKind(StrEnum):
    FINE = "fine"
    WARN = "warn"  # the median is beyond the limit, but fewer than WITNESSES peers are
    OFF = "off"  # the median and at least WITNESSES peers are beyond the limit


class Skew(msgspec.Struct, frozen=True):
    """`offset_s` is the median, positive when this clock is ahead; `num_peers` are beyond the limit, on its side."""

    kind: SkewKind
    offset_s: float = 0.0
    num_peers: int = 0

    @property
    def message(self) -> str:
        way = "ahead of" if self.offset_s > 0 else "behind"
        peers = "1 peer" if self.num_peers == 1 else f"{self.num_peers} peers"
        return (
            f"this clock is {abs(self.offset_s):.1f} s {way} the swarm's, according to {peers} (limit {MAX_SKEW_S:g} s)"
        )


def offset(sent_at: float, received_at: float, theirs: float) -> float | None:
    """Return our clock minus theirs, within half the round trip, from the unix times of one call.

    None when `theirs` is not a plausible time.
    """
    if not math.isfinite(theirs) or abs(theirs) > 2**40:
        return None
    return (sent_at + received_at) / 2 - theirs


def assess(offsets: Mapping[str, float]) -> Skew:
    if not offsets:
        return Skew(SkewKind.FINE)
    middle = median(offsets.values())
    if abs(middle) <= MAX_SKEW_S:
        return Skew(SkewKind.FINE, middle)
    agreeing = sum(1 for value in offsets.values() if abs(value) > MAX_SKEW_S and (value > 0) == (middle > 0))
    return Skew(SkewKind.OFF if agreeing >= WITNESSES else SkewKind.WARN, middle, agreeing)
