"""A prompt that does not fit into a learner's memory costs only its own group."""

import asyncio
from collections import defaultdict
from functools import partial
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from p2prl import recipe as recipes
from p2prl.environments.sources.addition import Addition
from p2prl.errors import OutOfMemory
from p2prl.evaluation.diagnosis.signal import OVERSIZED
from p2prl.groups.prompt_tables import PromptTables
from p2prl.learner.oversized import NOTICE
from p2prl.models import builtin
from p2prl.node.report import make_report
from p2prl.peers.store import Peers
from p2prl.runtime.children import unless_failed
from p2prl.runtime.clock import LoopClock
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.sim.best_versions import stored
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.programs import health, scenario, versions_in
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import ScriptedChild
from tests.sim.swarm import play
from tests.sim.trace import Recorder

pytestmark = pytest.mark.slow
PACE = Pace(speeds=(1.0,), lot_group_s=1.0, step_s=0.5, generate_s=2.0)
BATCH = {"groups_per_step": 8, "group_size": 4, "max_new_tokens": 8}
ROOM = 12  # Only the sequences of long prompts have more tokens.


def is_long(index):
    return index % 10 == 0


@pytest.fixture(autouse=True)
def long_prompts(monkeypatch):
    pair = Addition._pair
    monkeypatch.setattr(Addition, "_pair", lambda self, index: (10**5, 10**5) if is_long(index) else pair(self, index))


@pytest.fixture
def room(monkeypatch):
    """The longest prompt that each scripted trainer has memory for. A request fails only after all of its time."""
    limits = defaultdict(lambda: ROOM)
    request = ScriptedChild.request

    async def limited(child, make, **options):
        asked = make(0)
        if isinstance(asked, protocol.OnGroups):
            unit = getattr(asked, "unit", None) or asked.step
            computes = not getattr(asked, "is_summed", False) and not (isinstance(asked, protocol.Add) and unit.parts)
            if computes and any(len(group.prompt_ids) > limits[child] for group in unit.groups):
                await asyncio.sleep(child._script.takes_s(asked))
                raise OutOfMemory
            if len(unit.groups[0].prompt_ids) == 1:  # A stub takes no time.
                return child._script.answer(asked)
        return await request(child, make, **options)

    monkeypatch.setattr(ScriptedChild, "request", limited)
    return limits


def use_rows(monkeypatch, num_rows):
    set_period = PromptTables.set_period
    monkeypatch.setattr(PromptTables, "set_period", lambda self, period: set_period(self, num_rows))


def skipped(recorder):
    return [recorder.made[each.group].prompt_index for each in recorder.given_up if each.state == "refused"]


def trained(swarm, versions):
    return [swarm.recorder.made[group.id].prompt_index for each in versions for group in each.groups]


@pytest.mark.parametrize("num_nodes", [1, 2])
def test_long_prompts_cost_about_their_share(room, num_nodes):
    async def program(swarm):
        await swarm.until(lambda: len(swarm.chain()) >= 3, 120)
        leader = swarm.leader()
        versions = await versions_in(swarm, 70)
        prompts = skipped(swarm.recorder)
        said = health(swarm, leader)
        assert all(map(is_long, prompts)) and said.keys() == {NOTICE, OVERSIZED}
        assert f" {len(prompts)} so far" in said[NOTICE] and f" {prompts[-1]} (" in said[NOTICE]
        assert not any(swarm.lives[leader].context.trust.standing(each.peer).is_quarantined for each in swarm.places)
        assert {each.node for each in swarm.chain()} == {leader}
        assert bool(versions[-1].manifest.parts) == (num_nodes > 1)
        room.update(dict.fromkeys(room, 99))
        unhindered = trained(swarm, await versions_in(swarm, 70))
        assert any(map(is_long, unhindered)) and len(trained(swarm, versions)) >= 0.6 * len(unhindered)

    play(scenario(num_nodes, 0, PACE, **BATCH), program)


@pytest.mark.parametrize("size", [1, 4])
def test_a_run_by_epochs_ends(room, monkeypatch, size):
    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.lives[0].stores.versions.is_finished, 400, 2.0)
        prompts = skipped(swarm.recorder)
        assert all(map(is_long, prompts)) and len(prompts) <= 12 and NOTICE in health(swarm, 0)

    use_rows(monkeypatch, 40)
    play(scenario(1, 0, PACE, groups_per_step=size, group_size=4, last_version=40 // size, counts_rows=True), program)


def test_every_member_and_the_report_count_the_skipped_groups(room, monkeypatch):
    async def program(swarm):
        assert await swarm.until(lambda: len(swarm.lives) == 2 and swarm.lives[0].stores.versions.is_finished, 400, 2.0)
        said = f"skipped {len(skipped(swarm.recorder))} of the longest groups"
        assert await swarm.until(lambda: all(said in health(swarm, n).get(OVERSIZED, "") for n in swarm.lives), 30, 1.0)
        for number in swarm.lives:
            assert any(said in each.message for each in make_report(stored(swarm, number)).findings)

    use_rows(monkeypatch, 40)
    pace = replace(PACE, speeds=(1.0, 4.0))
    play(scenario(2, 0, pace, last_version=5, counts_rows=True, committee=1, **BATCH), program)


@pytest.mark.parametrize("left", [ROOM, 1, 0], ids=["some memory", "hardly any", "none"])
def test_a_game_costs_no_row(room, monkeypatch, left):
    async def program(swarm):
        assert await swarm.until(lambda: sum(map(is_long, trained(swarm, swarm.chain()))) > 3, 200, 2.0)
        room[swarm.lives[0].learner] = left
        assert await swarm.until(lambda: (NOTICE if left else "learner_failed") in health(swarm, 0), 200, 1.0)
        await asyncio.sleep(3)
        room.clear()
        assert any(map(is_long, trained(swarm, await versions_in(swarm, 60))))
        assert bool(skipped(swarm.recorder)) == bool(left) and not closed_rows

    closed_rows = []
    monkeypatch.setattr(PromptTables, "skip_row", lambda self, row: closed_rows.append(row))
    room.default_factory = lambda: 99
    play(scenario(1, 0, PACE, **BATCH), program)


def test_the_lead_moves_to_a_larger_card(room, monkeypatch):
    async def program(swarm):
        await swarm.until(lambda: len(swarm.lives) == 2, 60)
        large.add(swarm.places[1].peer)
        room[swarm.lives[1].learner] = 99
        assert await swarm.until(lambda: skipped(swarm.recorder), 100, 2.0)
        assert await swarm.until(lambda: swarm.leader() == 1, 200, 2.0)
        assert any(map(is_long, trained(swarm, await versions_in(swarm, 20))))

    def with_card(peers, *arguments):
        info = describe(peers, *arguments)
        return replace(info, accelerator_bytes=(24 if info.peer_id in large else 12) * 2**30)

    large = set()
    describe = Peers.describe
    monkeypatch.setattr(Peers, "describe", with_card)
    play(scenario(2, 0, replace(PACE, speeds=(4.0, 1.0)), committee=1, **BATCH), program)


def test_a_leader_with_room_for_no_whole_group_steps_down(room):
    async def program(swarm):
        await swarm.until(lambda: len(swarm.lives) == 2, 60)
        room[swarm.lives[0].learner] = 1
        assert await swarm.until(swarm.chain, 200, 2.0)
        assert swarm.leader() == 1 and NOTICE in health(swarm, 0)

    play(scenario(2, 0, replace(PACE, speeds=(4.0, 1.0)), committee=1, **BATCH), program)


class TrainerOnSmallCard:
    start_s = 1.0
    notice = None

    def __init__(self, recipe, setup):
        policy = Policy.load(recipe, Path(setup.models_cache))
        self._trainer = Trainer(recipe, policy, Path(setup.checkpoints))
        self.ready = protocol.Ready(policy.version, "cpu")
        states = policy.completion_states

        def limited(ids, rows, positions, *more, **options):
            if positions.max() > ROOM:
                raise torch.OutOfMemoryError
            return states(ids, rows, positions, *more, **options)

        policy.completion_states = limited

    def takes_s(self, request):
        return 0.5

    def begin(self, request):
        return partial(unless_failed, reply_to(self._trainer, request), "the trainer")


def test_the_real_trainer_goes_on_without_the_long_prompts(memory_path):
    async def program():
        recipe, _ = recipes.find("addition")
        recorder = Recorder()
        world = World(recipe, builtin.WEIGHTS, Pace(), 1, LoopClock(), MemoryNetwork(1), recorder, memory_path)
        life = Life(world, Place(world, 0), ())
        life.learner.open = partial(TrainerOnSmallCard, recipe)
        try:
            for _ in range(120):
                await asyncio.sleep(0.5)
                if len(recorder.published) >= 2:
                    break
            assert len(recorder.published) >= 2
            assert all(map(is_long, skipped(recorder))) and NOTICE in life.context.log.notices
            for each in recorder.published.values():
                assert each.manifest.metrics["grad_norm"] and len(each.groups) > recipe.learner.groups_per_step / 2
        finally:
            await life.kill()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
