"""Updates the Prometheus metrics: once a second from the status, and at once for events that the status does not show.

Text from peers never becomes a label, and counters never decrease.
"""

from collections.abc import Sequence
from pathlib import Path

from prometheus_client import Counter

from p2prl.network.transport import Traffic
from p2prl.records import Group
from p2prl.runtime.paths import Home
from p2prl.step_records import StepReport
from p2prl.telemetry import figures
from p2prl.telemetry.metrics import LOOPS, STAGES, WEIGHTS_FAILURES, Metrics
from p2prl.telemetry.status import Status, WarmStartProgress


class Measures:
    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics
        self._totals: dict[Counter, int] = {}
        self.learn_speed = 0  # tokens a second, see `records.PeerInfo`
        self.planned_speed = 0
        self.rollout_speed = 0  # tokens a second in the last minute
        self.best_rollout_speed = 0.0  # the highest that the engine has reached
        self.step_began_at: float | None = None  # while this node computes a training step
        self.warm_start: WarmStartProgress | None = None  # while this node makes one
        self.failed_call = ""  # describes the last call of a tool that failed on this node

    def refresh(self, status: Status, traffic: Traffic, buffered: int, capacity: int) -> None:
        """Update the metrics from the status. `buffered` groups wait for a step, which trains on `capacity` groups."""
        metrics = self.metrics
        self.rollout_speed = round(status.rates.rollout_tokens_per_s)
        metrics.set_state(status.state.now, status.state.reasons)
        for name, value in figures.values(status).items():
            if name in metrics.figures:
                metrics.figures[name].set(value)
        metrics.peers.labels("relay").set(status.swarm.peers_relayed)
        metrics.peers.labels("direct").set(max(0, status.swarm.peers_alive - status.swarm.peers_relayed))
        metrics.buffer_groups.set(buffered)
        metrics.buffer_capacity_groups.set(capacity)
        for name, loop in status.state.loops.items():
            if name in LOOPS:
                self._raise_to(loop.restarts, metrics.loop_restarts.labels(name))
        for direction, counts in (("out", traffic.sent), ("in", traffic.received)):
            totals = figures.bytes_by_kind(figures.IN_METRICS, counts)
            for kind, total in totals.items():
                self._raise_to(total, metrics.gossip_bytes.labels(direction, kind))
            self._raise_to(totals.get("blob", 0), metrics.weights_bytes.labels(direction))

    def _raise_to(self, total: int, counter: Counter) -> None:
        counter.inc(max(0, total - self._totals.get(counter, 0)))
        self._totals[counter] = total

    def machine(self, lag_s: float, skew_s: float) -> None:
        """Update the event loop's lag, and our clock's offset from the swarm's median."""
        self.metrics.event_loop_lag.set(lag_s)
        self.metrics.clock_skew.set(skew_s)

    def disk(self, sizes: dict[str, int]) -> None:
        """Update the bytes by kind, as `sizes_on_disk` returns them."""
        for kind, num_bytes in sizes.items():
            self.metrics.disk_bytes.labels(kind).set(num_bytes)

    def generated(self, groups: Sequence[Group], took_s: float, now: float, is_scored: bool = True) -> None:
        """Count groups that this node made in one batch; `now` is unix seconds."""
        metrics = self.metrics
        metrics.rollout_groups.labels(metrics.environment, "ok").inc(len(groups))
        metrics.last_rollout_timestamp.set(now)
        for group in groups:
            metrics.rollout_duration.observe(took_s)
            metrics.rollout_tokens.labels("prompt").inc(len(group.prompt_ids))
            for trajectory in group.trajectories:
                # `drawn`: sampled by the policy, not written by the environment.
                sampled = sum(segment.num_tokens for segment in trajectory.completion.segments if segment.drawn)
                metrics.rollout_tokens.labels("completion").inc(sampled)
                if is_scored:
                    metrics.rollout_reward.observe(trajectory.reward)

    def record_verdict(self, admitted: bool, reason: str, lag_s: float) -> None:
        """Count a validated group, accepted or refused, that was generated `lag_s` seconds ago."""
        if admitted:
            self.metrics.admission_groups.labels("admitted", "").inc()
            self.metrics.gossip_lag.observe(max(0.0, lag_s))
        else:
            self.metrics.count_refusal(reason)

    def trained(self, report: StepReport, ages: Sequence[int], now: float) -> None:
        """Count a step that this node made on groups of this staleness."""
        metrics = self.metrics
        metrics.train_steps.inc()
        metrics.train_tokens.inc(report.num_tokens)
        metrics.last_train_step_timestamp.set(now)
        for stage in STAGES:
            if f"{stage}_s" in report.metrics:
                metrics.train_step_duration.labels(stage).observe(report.metrics[f"{stage}_s"])
        for age in ages:
            metrics.buffer_age.observe(age)

    def learned(self, num_tokens: int, took_s: float) -> None:
        """Record this node's training speed.

        Changes within a factor of 2 are ignored, to keep the ranking of learners stable.
        """
        speed = int(num_tokens / max(took_s, 1e-3))
        if not self.learn_speed / 2 <= speed <= self.learn_speed * 2:
            self.learn_speed = speed

    def applied(self, took_s: float) -> None:
        """Count a version that was made from deltas and verified."""
        self.metrics.weights_apply_duration.observe(took_s)

    def not_applied(self, code: str) -> None:
        """Count a failed attempt to get a version; `code` is the error's."""
        self.metrics.weights_failures.labels(code if code in WEIGHTS_FAILURES else "other").inc()


def sizes_on_disk(home: Home) -> dict[str, int]:
    """Return the bytes of the database, full weights, deltas and checkpoints of all recipes. Run it in a thread."""
    home = home.of(b"")  # the folders of all swarms
    files = {"db": home.database.parent.glob(f"{home.database.name}*"), "blobs": home.blobs.rglob("*")}
    files |= {"states": home.states.rglob("*"), "checkpoints": home.checkpoints.rglob("*")}
    return {kind: sum(map(_size, paths)) for kind, paths in files.items()}


def _size(path: Path) -> int:
    try:
        return path.stat().st_size if path.is_file() else 0
    except OSError:  # removed meanwhile
        return 0
