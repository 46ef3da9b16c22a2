"""The Prometheus metrics of one node, in a registry of their own.

Invariants: each series exists from the start, at 0; something updates each metric, since an alert on any other would
never fire; label values come from this file, never from peers or prompts.
"""

import itertools
import platform
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from p2prl.config import limits
from p2prl.telemetry import figures

STATES = ("starting", "joining", "working", "paused", "draining", "stopping", "degraded")
PAUSE_REASONS = (
    *limits.CODES,
    "waiting_for_learner",
    "resting_until_more_groups_are_needed",
    "others_are_fresher",
    "evaluating",
    "catching_up",
    "finished",
    "outdated",
    "engine_failed",
    "no_peers",
    "disk_full",
    "clock_skew",
)
LOOPS = tuple("admission disk election lag limits membership prune receive rollout status train weights".split())
WEIGHTS_FAILURES = ("unreachable", "truncated", "too_large", "bad_record", "other")
STAGES = ("wait", "batch", "gradient", "optim", "publish")
DIRECTIONS = ("in", "out")
FRACTIONS = tuple(step / 10 for step in range(11))
SECONDS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
AGES = (0.0, 1.0, 2.0, 3.0, 5.0, 8.0, 13.0, 21.0, 34.0, 55.0, 89.0)  # staleness, in versions


class Metrics:
    """All metrics of a node.

    `refusals` are the reason codes of admission, the validation of a peer's rollout group. `environment` is the recipe's.
    """

    def __init__(
        self, version: str = "", *, torch: str = "", environment: str = "", refusals: tuple[str, ...] = ()
    ) -> None:
        self.registry = CollectorRegistry()
        self.environment = environment
        self._refusals = tuple(sorted({*refusals, "other"}))
        build = {"version": version, "python": platform.python_version(), "torch": torch}
        labels = {name: (value,) for name, value in build.items()}
        self._add(Gauge, "build_info", "1, with what this node runs", **labels).labels(**build).set(1)
        shown = [figure for figure in figures.FIGURES if figure.metric]  # the web page's plotted metrics
        self.figures = {figure.name: self._add(Gauge, figure.metric, figure.text) for figure in shown}
        self._add_work()
        self._add_machine()

    def text(self) -> bytes:
        return generate_latest(self.registry)

    def set_state(self, now: str, reasons: tuple[str, ...] = ()) -> None:
        for name in STATES:
            self.node_state.labels(name).set(name == now)
        for name in PAUSE_REASONS:
            self.pause_reason.labels(name).set(name in reasons)

    def count_refusal(self, reason: str) -> None:
        """Count a refused group; unknown reasons count as "other", so that no peer can make new series."""
        known = reason if reason in self._refusals else "other"
        self.admission_groups.labels("quarantined" if known == "quarantined" else "rejected", known).inc()

    def _add[Metric: (Counter, Gauge, Histogram)](
        self, kind: type[Metric], name: str, text: str, buckets: tuple[float, ...] = (), /, **labels: tuple[str, ...]
    ) -> Metric:
        options: dict[str, Any] = {"buckets": buckets} if buckets else {}
        metric = kind(f"p2prl_{name}", text, tuple(labels), registry=self.registry, **options)
        for values in itertools.product(*labels.values()) if labels else ():
            metric.labels(*values)  # exists from now on, at 0
        return metric

    def _add_work(self) -> None:
        """Add metrics of rollouts, groups and training."""
        add = self._add
        self.rollout_groups = add(Counter, "rollout_groups", "Groups made", task=(self.environment,), outcome=("ok",))
        self.rollout_tokens = add(Counter, "rollout_tokens", "Tokens used", kind=("prompt", "completion"))
        self.rollout_duration = add(Histogram, "rollout_duration_seconds", "Time to make a group", SECONDS)
        self.rollout_reward = add(Histogram, "rollout_reward", "Reward of a completion", FRACTIONS)
        self.last_rollout_timestamp = add(Gauge, "last_rollout_timestamp_seconds", "Last group made, unix time")
        verdicts = ("admitted", "rejected", "quarantined")
        reasons = ("", *self._refusals)
        self.admission_groups = add(Counter, "admission_groups", "Groups validated", verdict=verdicts, reason=reasons)
        self.gossip_lag = add(Histogram, "gossip_lag_seconds", "From a group's making to its admission here", SECONDS)
        self.buffer_groups = add(Gauge, "buffer_groups", "Admitted groups waiting for a step")
        self.buffer_capacity_groups = add(Gauge, "buffer_capacity_groups", "Groups that a step trains on")
        self.buffer_age = add(Histogram, "buffer_age_versions", "Staleness of a group when trained on, versions", AGES)
        self.train_steps = add(Counter, "train_steps", "Optimiser steps made here")
        self.train_tokens = add(Counter, "train_tokens", "Tokens trained on")
        self.train_step_duration = add(
            Histogram, "train_step_duration_seconds", "Time of a stage", SECONDS, stage=STAGES
        )
        self.last_train_step_timestamp = add(Gauge, "last_train_step_timestamp_seconds", "Last step made, unix time")

    def _add_machine(self) -> None:
        """Add metrics of the node's state, traffic and resources."""
        add = self._add
        self.node_state = add(Gauge, "node_state", "1 for the state the node is in", state=STATES)
        self.pause_reason = add(Gauge, "pause_reason", "1 for each reason not to work", reason=PAUSE_REASONS)
        self.start_timestamp = add(Gauge, "start_timestamp_seconds", "When the node started, unix time")
        self.loop_restarts = add(Counter, "loop_restarts", "Restarts of a loop", loop=LOOPS)
        self.event_loop_lag = add(Gauge, "event_loop_lag_seconds", "How late the event loop runs")
        self.clock_skew = add(Gauge, "clock_skew_seconds", "Our clock minus the swarm's median")
        self.peers = add(Gauge, "peers", "Peers alive", path=("direct", "relay"))
        kinds = tuple(dict.fromkeys(names[figures.IN_METRICS] for names in figures.KINDS.values()))
        self.gossip_bytes = add(Counter, "gossip_bytes", "Bytes exchanged with peers", direction=DIRECTIONS, kind=kinds)
        self.gossip_duplicates = add(Counter, "gossip_duplicates", "Messages heard again")
        self.weights_bytes = add(Counter, "weights_bytes", "Bytes of weights exchanged", direction=DIRECTIONS)
        self.weights_apply_duration = add(Histogram, "weights_apply_duration_seconds", "Time to apply deltas", SECONDS)
        self.weights_failures = add(
            Counter, "weights_failures", "Failed downloads of versions", reason=WEIGHTS_FAILURES
        )
        # "states" are full weights, and "blobs" are weight deltas.
        self.disk_bytes = add(Gauge, "disk_bytes", "Bytes on disk", kind=("db", "states", "blobs", "checkpoints"))
        self.http_requests = add(Counter, "http_requests", "Requests to this API", route=("/healthz",), code=("200",))
