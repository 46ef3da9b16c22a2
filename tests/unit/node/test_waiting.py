"""A node whose answers are not needed says what it does instead."""

from p2prl.config import NodeConfig, NodeSection
from p2prl.node.status import why_waiting
from tests.unit.conftest import MakeStores

ENOUGH = "waiting_for_learner"


def test_a_sampler_rests_evaluates_or_helps(open_node_stores: MakeStores) -> None:
    stores = open_node_stores(config=NodeConfig(node=NodeSection(role="rollout")))
    assert why_waiting(stores, "") == ""
    assert why_waiting(stores, ENOUGH) == "enough rollouts are queued for the learner"
    assert why_waiting(stores, "evaluating").endswith("so this node evaluates a version")
    stores.leadership.appoint_committee([stores.context.me])
    assert why_waiting(stores, ENOUGH).endswith("so this node helps to train the model")
    stores.context.pause.drain()
    assert why_waiting(stores, "draining") == "it finishes its work before it stops"


def test_the_next_learner_stands_by(open_node_stores: MakeStores) -> None:
    assert why_waiting(open_node_stores(), ENOUGH).endswith("so this node checks rollouts and stands by to train")
