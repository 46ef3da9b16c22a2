"""A node whose answers are not needed says what it does instead."""

from p2prl.config import NodeConfig, NodeSection
from p2prl.node.status import why_waiting
from p2prl.versions.chain.credit import tag_of
from tests.unit.conftest import MakeParts

ENOUGH = "waiting_for_learner"


def test_a_sampler_rests_evaluates_or_helps(open_node_parts: MakeParts) -> None:
    parts = open_node_parts(config=NodeConfig(node=NodeSection(role="rollout")))
    assert why_waiting(parts, "") == ""
    assert why_waiting(parts, ENOUGH) == "enough rollouts are queued for the learner"
    assert why_waiting(parts, "evaluating").endswith("so this node evaluates a version")
    parts.leadership.members = (tag_of(parts.context.me),)
    assert why_waiting(parts, ENOUGH).endswith("so this node helps to train the model")
    parts.context.pause.drain()
    assert why_waiting(parts, "draining") == "it finishes its work before it stops"


def test_the_next_learner_stands_by(open_node_parts: MakeParts) -> None:
    assert why_waiting(open_node_parts(), ENOUGH).endswith("so this node checks rollouts and stands by to train")
