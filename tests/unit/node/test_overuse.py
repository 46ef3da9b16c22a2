"""A node says when it takes far more than its owner was told."""

import time

import pytest

from p2prl.config import NodeConfig
from p2prl.node.notices.overuse import Told, Use, compare

GB = 10**9


@pytest.mark.parametrize(
    "used, days, settings, limits, reported",
    [
        (2, 0, {}, {}, []),
        (3, 0, {}, {}, ["traffic", "memory", "disk"]),
        (3, 10, {}, {}, ["traffic", "memory"]),
        (3, 0, {}, {"daily_traffic": "5GB"}, ["memory", "disk"]),
        (3, 0, {"rollout": {"memory": "4GB"}, "storage": {"cache": "5GB"}}, {}, ["traffic"]),
    ],
)
def test_far_more_is_reported_unless_the_owner_set_a_limit(open_node_stores, used, days, settings, limits, reported):
    context = open_node_stores(config=NodeConfig.model_validate({"node": {"role": "rollout"}} | settings)).context
    context.pause.limit(limits)
    use = Use(used * GB, used * GB, used * GB)
    compare(context, Told(GB, GB, GB, GB // 10, time.time() - days * 86400), use)
    assert [*context.log.notices] == [f"more_{name}_than_told" for name in reported]
    compare(context, Told(), use)
    assert not context.log.notices
