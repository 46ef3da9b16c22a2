"""Pauses, damaged files, rollbacks and successors cost little, and what they do cost is told."""

import asyncio

import pytest
from msgspec.structs import replace

from p2prl.planning.resources import COPY_EVERY_S
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.versions.sync.copies import SCRUB_S
from tests.sim.programs import health, roll_back, scenario
from tests.sim.scenarios import Continue, Crash, Pace, Rest
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=4.0, generate_s=2.0, delta_bytes=400, state_bytes=2**16)


@pytest.mark.parametrize("frees_for", ["scarce RAM", "the next copy"])
def test_repeated_pauses_cost_one_copy_and_no_rebuilding(monkeypatch, frees_for):
    async def program(swarm):
        versions = swarm.lives[1].stores.versions
        saved = set()
        for _ in range(3):
            await asyncio.sleep(25)
            await swarm.suffer(Rest(0, 1, 8.0))
            assert versions.has_state(versions.head)
            saved |= versions.files.held.states.keys()
        assert len(saved) == 1
        await swarm.happen(Rest(0, 1, 1e4))
        await asyncio.sleep(5)
        assert versions.files.held.memory.keys() == {versions.head.hash}
        if frees_for == "scarce RAM":
            monkeypatch.setattr(MemoryFiles, "is_scarce", True)
        else:
            swarm.places[1].clock.slept_s -= 2 * COPY_EVERY_S
        await asyncio.sleep(3)
        assert not versions.files.memory.used_bytes
        assert versions.has_state(versions.head) == (frees_for == "the next copy")

    play(scenario(2, 1, PACE), program)


def damage(path):
    path.write_bytes(path.read_bytes()[:-8] + b"damaged!")


def second_delta(versions):
    return versions.files.content_path(versions.rebuild_plans(versions.head)[versions.head].deltas[1].content_hash)


@pytest.mark.parametrize("kind", ["delta", "copy"])
def test_a_lone_node_replaces_a_damaged_file_before_a_crash_needs_it(kind):
    async def program(swarm):
        await asyncio.sleep(30)
        life = swarm.lives[0]
        versions = life.stores.versions
        if kind == "copy":
            await life.loops.follower.weights.save(versions.head)
        path = versions.files.saved_path(versions.head.hash) if kind == "copy" else second_delta(versions)
        damage(path)
        assert await swarm.until(lambda: "weights_corrupt" in health(swarm, 0), SCRUB_S)
        assert not path.exists()
        before = swarm.chain()
        await swarm.suffer(Crash(0, 0, 1.0))
        await asyncio.sleep(30)
        assert swarm.chain()[: len(before)] == before != swarm.chain() and "versions_lost" not in health(swarm, 0)

    play(scenario(1, 1, PACE), program)


@pytest.mark.parametrize("num_nodes", [1, 2])
@pytest.mark.parametrize("spoil", [damage, lambda path: path.unlink()], ids=["damaged", "deleted"])
def test_versions_that_are_lost_after_all_are_told(num_nodes, spoil):
    async def program(swarm):
        await asyncio.sleep(40)
        versions = swarm.lives[0].stores.versions
        spoil(second_delta(versions))
        await swarm.suffer(Crash(0, 0, 1.0))
        await asyncio.sleep(40)
        is_lost = swarm.lives[0].stores.versions.head.step < versions.head.step or (
            swarm.chain()[versions.head.step - 1].manifest.version != versions.head
        )
        assert (f"from version {versions.head.step} to" in health(swarm, 0).get("versions_lost", "")) == is_lost
        assert is_lost or num_nodes > 1

    play(scenario(num_nodes, 1, PACE), program)


def test_a_learner_is_told_when_its_disk_is_too_small_for_a_slow_worker():
    async def program(swarm):
        swarm.lives[0].stores.versions.limit_disk(int(2.5 * PACE.state_bytes))
        assert await swarm.until(lambda: swarm.lives[1].status().given.refused, 700, 5.0)
        await asyncio.sleep(5)
        assert "storage.cache" in health(swarm, 0)["weights_gone"]

    pace = replace(PACE, delta_bytes=2000, memory_states=6)
    paces = {1: replace(pace, generate_s=160.0)}
    play(scenario(2, 1, pace, paces=paces, is_dictated=True, knows_workers=False), program)


@pytest.mark.parametrize("dies", [False, True])
def test_the_founder_is_told_of_versions_that_its_successor_dropped(dies):
    async def program(swarm):
        await asyncio.sleep(30)
        await swarm.suffer(Continue(0))
        if dies:
            await swarm.suffer(Crash(0, 0, 90.0))
        await asyncio.sleep(90)
        assert swarm.lives[1].context.recipe.is_successor
        assert ("node 1 had reached" in health(swarm, 0).get("versions_dropped", "")) == dies
        assert ("versions_dropped" in health(swarm, 1)) == dies

    play(scenario(2, 2), program)


def test_a_rollback_early_in_a_successor_keeps_workers_proven():
    async def program(swarm):
        def is_proven():
            return not swarm.lives[0].context.trust.standing(swarm.places[1].peer).is_new

        assert await swarm.until(is_proven, 900, 5.0)
        await swarm.suffer(Continue(0))
        await asyncio.sleep(40)
        versions = swarm.lives[0].stores.versions
        first_id, _ = list(versions.history())[-1]
        assert versions.head_id != first_id
        roll_back(swarm, first_id)
        assert await swarm.until(lambda: versions.head_id == first_id, 10)
        assert is_proven()

    play(scenario(2, 1, groups_per_step=4, is_dictated=True, knows_workers=False), program)
