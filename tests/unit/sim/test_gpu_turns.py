"""Whole nodes whose engine and trainer take turns on a GPU."""

from collections import Counter

import pytest

from p2prl.errors import P2prlError
from p2prl.rollout import messages
from p2prl.trainer import protocol
from tests.sim.programs import scenario, versions_in
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import EngineScript, LearnerScript
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(has_gpu=True, kept_bytes=10**9, speeds=(1.0,), lot_group_s=1.0, step_s=0.2, encode_s=0.3, generate_s=0.05)


def swarm_of(num_nodes):
    values = {"groups_per_step": 8, "group_size": 16, "polls_rarely": False}
    return scenario(num_nodes, 0, PACE, **values)


def watch(monkeypatch, fails=lambda script, request: False):
    """Return the list of all children's requests, with the script that got each."""
    seen = []
    for kind in (EngineScript, LearnerScript):

        def begin(script, request, begin=kind.begin):
            seen.append((script, request))
            if fails(script, request):
                raise P2prlError("CUDA out of memory")
            return begin(script, request)

        monkeypatch.setattr(kind, "begin", begin)
    return seen


@pytest.mark.parametrize("num_nodes", [1, 3])
def test_an_engine_loads_each_version_once_and_never_beside_the_trainer(monkeypatch, num_nodes):
    async def program(swarm):
        made = await versions_in(swarm, 75)
        assert len(made) > 6 and len(made[-1].manifest.parts) == (num_nodes if num_nodes > 1 else 0)

    seen = watch(monkeypatch)
    play(swarm_of(num_nodes), program)
    loads = Counter()
    in_turn = set()
    for script, request in seen:
        if isinstance(request, protocol.OnGroups):
            in_turn.add(script._gpu)
        elif isinstance(request, protocol.EndTurn):
            in_turn.discard(script._gpu)
        elif isinstance(request, messages.Load):
            assert script._gpu not in in_turn
            loads[script, request.version.step] += 1
    # Members are checked at first. Later, one loads a version again only if the leader has had to wait for a batch.
    assert len({step for (_, step), count in loads.items() if step > 3 and count > 1}) <= (num_nodes > 1)


def waking_fails(script, request):
    return isinstance(request, messages.Load) and request.version.step and script.notice.plan.base_bytes


def keeping_fails(script, request):
    return isinstance(request, protocol.EndTurn) and request.keeps_base


@pytest.mark.parametrize("fails", [waking_fails, keeping_fails])
def test_after_a_failure_the_node_goes_on_without_resident_weights_and_says_so_once(monkeypatch, fails):
    async def program(swarm):
        assert len(await versions_in(swarm, 75)) > 4
        assert not [fault for fault in swarm.recorder.faults if "rollout" in fault.event]
        assert [count for text, count in swarm.recorder.warnings.items() if "resident base model" in text] == [1]

    seen = watch(monkeypatch, fails)
    play(swarm_of(1), program)
    keeps = [request.keeps_base for _, request in seen if isinstance(request, protocol.EndTurn)]
    engines = dict.fromkeys(script for script, _ in seen if isinstance(script, EngineScript))
    assert sum(keeps) == 1 and not keeps[-1]
    assert [bool(engine.notice.plan.base_bytes) for engine in engines] == [True, False]
