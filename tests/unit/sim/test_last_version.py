"""A run with a last version ends there, and its nodes idle without a complaint."""

import pytest

from p2prl.node.status.status import Rates, make_status
from p2prl.trainer.protocol import checkpoint_paths
from tests.sim.scenarios import LEADER, Kill, Learning, Scenario
from tests.sim.swarm import run


@pytest.mark.slow
@pytest.mark.parametrize("events", [(), (Kill(80.0, LEADER),)], ids=["steady", "failover"])
def test_no_node_trains_or_generates_after_the_last_version(events):
    seen = {}
    checkpoints = set()

    def watch(at, places):
        lives = [place.life for place in places if place.life is not None]
        for life in lives:
            head = life.stores.versions.head
            if checkpoint_paths(life.context.home.checkpoints, head)[0].exists():
                checkpoints.add(head.step)
        seen[at > 120] = [make_status(life.stores, life.loops, Rates()) for life in lives]

    learning = Learning(groups_per_step=4, last_version=5, eval_prompts=4, eval_every=3)
    trace = run(Scenario(3, 240.0, 1, events=events, learning=learning, num_learners=3), watch)
    assert len(trace.chain) == 5
    assert 5 in checkpoints
    for earlier, status in zip(seen[False], seen[True], strict=True):
        assert (status.training.step, status.state.reasons, status.state.is_idle) == (5, ("finished",), True)
        assert (status.given.groups, status.swarm.term) == (earlier.given.groups, earlier.swarm.term)
    assert {"5"} == {status.training.eval_version for status in seen[True]}
