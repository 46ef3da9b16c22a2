"""Choose the heir: a clearly faster learner to which the leader hands over. No I/O and no clock.

Speeds come from the steps that learners have published, and in a committee from the leader's timing of partial gradients.
The speed that a peer announces counts only until it has been measured, so it earns a trial and no more.

The lead does not flap: an heir must have followed for a while without a break, and that time doubles with each of its
setbacks and with each offer that did not pay off.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median

from p2prl.leadership.rank import with_upload
from p2prl.records import Manifest, PeerInfo
from p2prl.runtime.bounded import BoundedDict
from p2prl.step_records import timed_tokens

MIN_GAIN = 1.25  # in the pace of versions, so that a swarm keeps 80 % of its best one
MIN_CLAIM = 2.0  # times the leader's own announced speed, for a trial
MIN_STEPS = 3  # before a learner counts as measured
KEPT_STEPS = 9
STEADY_S = 120.0
RETRIAL_S = 1800.0  # The cooldown before retrying a learner that has slowed down.
MAX_DOUBLINGS = 5
MAX_GAP_S = 10.0  # a shorter silence is no break
MAX_LEARNERS = 256
MIN_S = 1e-3


@dataclass
class _Learner:
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=KEPT_STEPS))  # tokens a second
    best_speed: float = 0.0
    num_offers: int = 0
    num_steps: int = 0  # as leader, since the last offer

    @property
    def speed(self) -> float:
        """0 until it is measured."""
        return median(self.speeds) if len(self.speeds) >= MIN_STEPS else 0.0

    def add_speed(self, speed: float) -> None:
        self.speeds.append(speed)
        self.best_speed = max(self.best_speed, self.speed)


def _speeds_in_shared_step(manifest: Manifest) -> dict[str, float]:
    """Return the speeds that the leader has measured, with an upper bound for its own if it computed no gradient.

    Unless it is busy with checks, it gets no group only if one would take it longer than a member's whole work unit.
    """
    parts = [part for part in manifest.parts if part.speed]  # Groups without a gradient show no speed.
    speeds: dict[str, float] = {part.member: part.speed for part in parts}
    if parts and not any(part.checked for part in parts):
        speeds.setdefault(manifest.learner, min(part.speed / part.num_groups for part in parts))
    return speeds


class Heirs:
    """`token_bytes` is what a leader uploads for each token that it trains on."""

    def __init__(self, me: str, token_bytes: float) -> None:
        self._me = me
        self._token_bytes = token_bytes
        self._last_leader = ""
        self._learners = BoundedDict[str, _Learner](MAX_LEARNERS)
        self._waits = deque[float](maxlen=KEPT_STEPS)  # for groups, relative to the time of each of our steps
        self._online: dict[str, tuple[float, float]] = {}  # when each follower was seen first and last

    def on_version(self, manifest: Manifest) -> None:
        metrics = manifest.metrics
        if metrics.get("skipped") or "wall_s" not in metrics:
            return
        step_s = max(MIN_S, metrics["wall_s"])
        speeds = _speeds_in_shared_step(manifest)
        if manifest.learner != self._last_leader and not speeds:  # each turn as leader is measured anew
            self._learner(manifest.learner).speeds.clear()
        self._last_leader = manifest.learner
        for peer, speed in (
            speeds or {manifest.learner: timed_tokens(metrics, metrics.get("tokens", 0.0)) / step_s}
        ).items():
            if MIN_S < speed < 2**32:
                self._learner(peer).add_speed(speed)
        if manifest.learner == self._me:
            self._waits.append(metrics.get("wait_s", 0.0) / step_s)
        leader = self._learner(manifest.learner)
        leader.num_steps += 1
        if leader.num_steps == KEPT_STEPS and leader.speed >= MIN_GAIN * self._learner(self._me).speed:
            leader.num_offers = 0

    def observe(self, followers: Iterable[str], now: float) -> None:
        """Note the peers that could lead now, and don't."""
        self._online = {peer: span for peer, span in self._online.items() if now - span[1] <= MAX_GAP_S}
        for peer in followers:
            since, _ = self._online.get(peer, (now, now))
            self._online[peer] = since, now

    def offered(self, peer: str) -> None:
        """Count an offer of the lead, whatever comes of it."""
        learner = self._learner(peer)
        learner.num_offers += 1
        learner.num_steps = 0
        self._online.pop(peer, None)

    def choose(self, own: PeerInfo, followers: Mapping[str, PeerInfo], now: float) -> str:
        """Return the heir, or "" if this node should go on leading."""
        if len(self._waits) < MIN_STEPS or not self._learner(self._me).speed:
            return ""
        gains = {peer: self._gain(own, info, now) for peer, info in followers.items()}
        return max((peer for peer in gains if gains[peer] >= MIN_GAIN), key=gains.__getitem__, default="")

    def _has_stayed(self, info: PeerInfo, now: float, for_s: float) -> bool:
        since, _ = self._online.get(info.peer_id, (now, now))
        num_failures = self._learners.get(info.peer_id, _Learner()).num_offers + info.num_setbacks
        return now - since >= for_s * 2 ** min(num_failures, MAX_DOUBLINGS)

    def _gain(self, own: PeerInfo, info: PeerInfo, now: float) -> float:
        """Estimate how many times as quickly versions would come. The wait for groups would stay."""
        ours = self._learner(self._me).speed
        learner = self._learners.get(info.peer_id, _Learner())
        theirs = learner.speed if learner.speed and not self._has_stayed(info, now, RETRIAL_S) else learner.best_speed
        if not theirs and 0 < MIN_CLAIM * own.planned_speed <= info.planned_speed:
            theirs = MIN_CLAIM * ours
        if not theirs or not self._has_stayed(info, now, STEADY_S):
            return 0.0
        uplink = info.uplink or own.uplink  # one that is not known is no advantage
        step = with_upload(ours, own.uplink, self._token_bytes) / with_upload(theirs, uplink, self._token_bytes)
        wait = median(self._waits)
        return (1 + wait) / (step + wait)

    def _learner(self, peer: str) -> _Learner:
        if peer not in self._learners:
            self._learners[peer] = _Learner()
        return self._learners[peer]
