"""Making a manifest from a step's report."""

import math

import pytest

from p2prl.allocation import bottleneck, quota
from p2prl.groups import outcomes, rewards
from p2prl.records import MAX_MANIFEST_METRICS, PartReceipt, Version
from p2prl.step_records import ABSOLUTE_FUNCTIONS, COMPARING_FUNCTIONS, RECOVERY_METRICS, StepReport
from p2prl.versions.chain.manifest import Parent, TrainedGroup, is_quick, make_manifest
from tests import factories


def test_a_manifest_has_the_finite_metrics_of_its_step() -> None:
    report = StepReport(Version(1, 1, b"v" * 32), "", (factories.keyframe(1),), 1.0, {}, 1, 1, 1.0, ())
    report.metrics.update(loss=0.5, kl=math.nan, ratio=math.inf)
    parent = Parent(Version(0, 0, bytes(32)), bytes(32), 3)
    made = make_manifest(report, parent, "me", [TrainedGroup(b"g" * 32, 0.5, 8, "you")], (), factories.NOW)
    assert made.metrics == {"loss": 0.5} and (made.num_groups, made.version) == (4, report.version)


@pytest.mark.parametrize(
    ("roster", "wait_s", "parts", "is_short"),
    [
        (1, 0.5, (), True),
        (0, 0.5, (), False),
        (1, 2.5, (), False),
        (1, 0.5, (PartReceipt("me", bytes(32), 1, 1),), False),
    ],
    ids=["quick", "among friends", "slow", "a committee"],
)
def test_ids_are_short_only_in_quick_versions_of_a_founders_swarm(roster: int, wait_s: float, parts, is_short) -> None:
    report = StepReport(Version(1, 1, b"v" * 32), "", (factories.keyframe(1),), 1.0, {"wait_s": wait_s}, 1, 1, 1.0, ())
    parent, groups = Parent(Version(0, 0, bytes(32)), bytes(32), 3), [TrainedGroup(b"g" * 32, 0.5, 8, "you")]
    made = make_manifest(report, parent, "me", groups, (), factories.NOW, roster, parts)
    assert is_quick(made) == is_short and made.group_ids == (b"g" * 8 + (b"\0" if is_short else b"g") * 24,)


def test_too_many_metrics_never_displace_those_on_which_nodes_act() -> None:
    needed = {"wall_s", "wait_s", "tokens", "eval_reward", bottleneck.METRIC, outcomes.QUEUE_S}
    needed |= {*quota.METRICS, *RECOVERY_METRICS, rewards.PROVISIONAL, rewards.MIN_WIDTH}
    needed |= {ABSOLUTE_FUNCTIONS, COMPARING_FUNCTIONS}
    metrics = dict.fromkeys([*needed, *(f"a_{number}" for number in range(200))], 1.0)
    report = StepReport(Version(1, 1, b"v" * 32), "", (factories.keyframe(1),), 1.0, metrics, 1, 1, 1.0, ())
    made = make_manifest(report, Parent(Version(0, 0, bytes(32)), bytes(32), 3), "me", [], (), factories.NOW)
    assert needed < made.metrics.keys() and len(made.metrics) == MAX_MANIFEST_METRICS
