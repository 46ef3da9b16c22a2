"""Notices of the status about a swarm in which nobody can train the model."""

from types import SimpleNamespace
from typing import Any

import msgspec

from p2prl.config import NodeConfig
from p2prl.leadership.store import NONE_IS_ABLE
from p2prl.models.shape import BUILTIN
from p2prl.node.status.status_loop import DISCOVERY_S, StatusLoop
from p2prl.planning.engine import Machine
from p2prl.planning.machine import Hardware, make_plan
from p2prl.recipe import find
from p2prl.records import Version
from tests import factories
from tests.unit.conftest import MakeStores


class Later:
    """The system's clock, some time ahead."""

    ahead_s = 0.0

    def monotonic(self) -> float:
        return 1000.0 + self.ahead_s

    def unix(self) -> float:
        return factories.NOW + self.ahead_s


def test_a_swarm_without_a_learner_says_what_would_fit(open_node_stores: MakeStores) -> None:
    clock = Later()
    config = NodeConfig.model_validate({"node": {"role": "rollout"}})
    stores = open_node_stores(clock=clock, config=config)
    plan = make_plan(find("addition")[0], BUILTIN, Hardware(Machine("cpu", 10**9, frozenset()), 10**9))
    loops: Any = SimpleNamespace()
    status, notices = StatusLoop(stores, loops, plan), stores.context.log.notices
    status.warn_if_no_learner()
    assert NONE_IS_ABLE not in notices, "peers are not known yet"
    clock.ahead_s = DISCOVERY_S
    status.warn_if_no_learner()
    assert 1e9 < plan.needed_bytes < 1.5e9 and "2 GB of free memory" in notices[NONE_IS_ABLE].fix, "1 GB is too little"
    other = factories.identity(1).peer_id
    held = Version(0, 0, bytes(32))
    info = msgspec.structs.replace(stores.peers.describe(held), peer_id=other, boot_id=b"another1", can_learn=True)
    stores.peers.record(info)
    stores.peers.heard(other)
    status.warn_if_no_learner()
    assert NONE_IS_ABLE not in notices
