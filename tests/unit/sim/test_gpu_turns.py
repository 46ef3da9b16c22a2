"""Whole nodes whose engine and trainer take turns on a GPU, or share it."""

from collections import Counter
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2prl.errors import P2prlError
from p2prl.models.lora_rule import Lora
from p2prl.rollout import messages
from p2prl.trainer import protocol
from tests.sim.programs import scenario, versions_in
from tests.sim.scenarios import Card, Pace
from tests.sim.scripted_ports import EngineScript, LearnerScript
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(has_gpu=True, speeds=(1.0,), lot_group_s=1.0, step_s=0.2, encode_s=0.3, generate_s=0.05)


def swarm_of(num_nodes, pace=PACE, **values):
    return scenario(num_nodes, 0, pace, groups_per_step=8, group_size=16, polls_rarely=False, **values)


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


def test_after_a_failure_the_engine_goes_on_without_resident_weights_and_says_so_once(monkeypatch):
    async def program(swarm):
        assert len(await versions_in(swarm, 75)) > 4
        assert not [fault for fault in swarm.recorder.faults if "rollout" in fault.event]
        assert [count for text, count in swarm.recorder.warnings.items() if "resident base model" in text] == [1]

    seen = watch(monkeypatch, waking_fails)
    monkeypatch.setattr("p2prl.rollout.engine_client.lora_of", lambda _: Lora(4, 32.0, ()))
    play(swarm_of(1, replace(PACE, is_side_by_side=True)), program)
    engines = dict.fromkeys(script for script, _ in seen if isinstance(script, EngineScript))
    assert [bool(engine.notice.plan.base_bytes) for engine in engines] == [True, False]


# A token takes this card little longer with all of its room in use than with one batch.
CARD = Card(
    gradient_s=0.007, generate_s=0.016, room=512, weights_share=0.5, refill_s=0.0, load_s=0.1, optimiser_s=0.05,
    encode_s=0.0, add_s=0.0,
)  # fmt: skip


def steps_of_a_lone_card(card, **values):
    """Return the metrics of the steps that it makes in a minute."""
    made = []

    async def program(swarm):
        await versions_in(swarm, 40)
        made.extend(dict(each.manifest.metrics) for each in await versions_in(swarm, 60))

    pace = Pace(has_gpu=True, is_side_by_side=True, card=card)
    play(scenario(1, 0, pace, groups_per_step=16, group_size=8, max_in_flight=16, **values), program)
    return made


def test_a_lone_card_generates_the_next_batches_while_it_trains():
    overlapping, in_order = steps_of_a_lone_card(CARD), steps_of_a_lone_card(CARD, surplus=1)
    assert len(overlapping) > 2 * len(in_order)
    assert max(each["age_max"] for each in in_order) <= 1
    assert max(each["age_max"] for each in overlapping) <= 6


def test_groups_do_not_pile_up_before_a_slow_trainer():
    steps = steps_of_a_lone_card(replace(CARD, generate_s=0.001, gradient_s=0.03))
    assert fmean(each["age_mean"] for each in steps) <= 4
