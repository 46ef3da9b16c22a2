"""A node whose answers are not needed says what it does instead."""

from msgspec.structs import replace

from p2prl.config import NodeConfig, NodeSection
from p2prl.node.status.status import Rates, make_status, why_waiting
from p2prl.records import PartReceipt
from tests.factories import manifest
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import play
from tests.unit.conftest import MakeStores

ENOUGH = "waiting_for_learner"


def test_a_sampler_rests_evaluates_or_helps(open_node_stores: MakeStores) -> None:
    stores = open_node_stores(config=NodeConfig(node=NodeSection(role="rollout")))
    assert why_waiting(stores, "") == ""
    assert why_waiting(stores, ENOUGH) == "enough rollouts are queued for the learner"
    assert why_waiting(stores, "evaluating").endswith("so this node evaluates a version")
    stores.leadership.appoint_committee([stores.context.me])
    assert "helps" not in why_waiting(stores, ENOUGH)  # a seat alone is no work
    shared = replace(manifest(learner=1), parts=(PartReceipt(stores.context.me, bytes(32), 1),))
    stores.versions.history = lambda: iter([(b"", shared)])
    assert why_waiting(stores, ENOUGH).endswith("so this node helps to train the model")
    stores.context.pause.drain()
    assert why_waiting(stores, "draining") == "it finishes its work before it stops"


def test_the_next_learner_stands_by(open_node_stores: MakeStores) -> None:
    assert why_waiting(open_node_stores(), ENOUGH).endswith("so this node checks rollouts and stands by to train")


def test_the_headline_says_waiting_only_after_a_minute_without_generating() -> None:
    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.chain(), 60)
        life = swarm.lives[1]
        assert await swarm.until(lambda: life.status().state.is_idle, 60, 0.1)
        state = make_status(life.stores, life.loops, Rates(tokens_per_s=0.5)).state
        assert (state.now, state.is_idle, state.why) == ("working", False, "")

    play(Scenario(2, 200.0, num_learners=1, learning=Learning(groups_per_step=2), pace=Pace(step_s=5.0)), program)
