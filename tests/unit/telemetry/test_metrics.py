"""Metrics exist from the start, at 0, under names that stay; peers can't add any."""

import json
import re
from pathlib import Path

from prometheus_client.metrics import MetricWrapperBase

from p2prl.core.pause import WHY
from p2prl.telemetry.figures import FIGURES
from p2prl.telemetry.metrics import PAUSE_REASONS, STATES, Metrics

DASHBOARD = Path(__file__).parents[3] / "configs" / "grafana.json"

NAMES = """
admission_groups buffer_age_versions buffer_capacity_groups buffer_groups build_info clock_skew_seconds disk_bytes
eval_reward event_loop_lag_seconds gossip_bytes gossip_duplicates gossip_lag_seconds http_requests
last_rollout_timestamp_seconds last_train_step_timestamp_seconds loop_restarts node_state pause_reason peers
policy_version rollout_duration_seconds rollout_groups rollout_reward rollout_tokens start_timestamp_seconds
swarm_policy_version train_age_versions train_clip_fresh_ratio train_clip_ratio train_entropy train_equal_reward_groups
train_ess_ratio train_ess_weights_ratio train_grad_multiplier train_grad_norm train_kl train_log_ratio train_loss
train_lr_multiplier train_reward_mean train_step_duration_seconds train_steps train_tokens train_top_weight_ratio
weights_apply_duration_seconds train_unsolved_multiplier weights_bytes weights_failures
""".split()


def test_names_stay_and_all_series_start_at_zero() -> None:
    metrics = Metrics("0.1.0", environment="addition")
    assert sorted(family.name for family in metrics.registry.collect()) == sorted(f"p2prl_{name}" for name in NAMES)
    lines = [
        line for line in metrics.text().decode().splitlines() if not line.startswith("#") and "_created" not in line
    ]
    assert {line for line in lines if not line.endswith(" 0.0")} == {
        line for line in lines if "p2prl_build_info" in line
    }
    for name in NAMES:
        assert any(line.startswith(f"p2prl_{name}") for line in lines), name


def test_one_state_is_one() -> None:
    metrics = Metrics()
    metrics.set_state("paused", ("no_peers",))
    ones = re.findall(r'^p2prl_(?:node_state|pause_reason)\{.*"(\w+)"\} 1.0$', metrics.text().decode(), re.MULTILINE)
    assert ones == ["paused", "no_peers"]


def test_every_reason_to_wait_has_a_series() -> None:
    assert {*WHY} <= {*PAUSE_REASONS, *STATES}


def test_a_refusal_reason_from_a_peer_adds_no_series() -> None:
    metrics = Metrics(refusals=("bad_lottery",))
    before = metrics.text().count(b"\n")
    for reason in ("", "loud", 'x"} 1.0\n', "other", "bad_lottery"):
        metrics.count_refusal(reason)
    assert metrics.text().count(b"\n") == before
    assert b'reason="bad_lottery",verdict="rejected"} 1.0' in metrics.text()
    assert b'reason="other",verdict="rejected"} 4.0' in metrics.text()


def test_two_nodes_in_one_process_do_not_share() -> None:
    first, second = Metrics(), Metrics()
    first.train_steps.inc()
    assert b"p2prl_train_steps_total 0.0" in second.text()


def test_the_dashboard_asks_for_what_a_node_serves() -> None:
    text = Metrics(environment="addition").text().decode()
    served = {line.partition("{")[0].partition(" ")[0] for line in text.splitlines() if not line.startswith("#")}
    dashboard = json.loads(DASHBOARD.read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    asked = set(re.findall(r"p2prl_\w+", " ".join([*queries, dashboard["templating"]["list"][1]["definition"]])))
    assert len(queries) > 15 and asked <= served, asked - served
    for label, value in re.findall(r'(\w+)="([^"]+)"', " ".join(queries)):
        assert f'{label}="{value}"' in text


def test_something_updates_each_metric() -> None:
    """An alert on a metric that stays at 0 would never fire."""
    package = DASHBOARD.parents[1] / "p2prl"
    source = "\n".join(path.read_text("utf-8") for path in package.rglob("*.py") if path.name != "figures.py")
    metrics = Metrics()
    updated = [
        metrics.figures[each.name] for each in FIGURES if each.metric and (each.source or f'"{each.name}"' in source)
    ]
    for name, metric in vars(metrics).items():
        if isinstance(metric, MetricWrapperBase) and re.search(rf"\.{name}\.(labels|inc|set|observe)\(", source):
            updated.append(metric)
    exported = {family.name for family in metrics.registry.collect()}
    assert exported - {family.name for metric in updated for family in metric.collect()} == {"p2prl_build_info"}
