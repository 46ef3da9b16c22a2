"""A leader trains while it publishes, and versions cost few writes without being at risk."""

import asyncio
from collections import Counter
from itertools import pairwise
from statistics import median

import pytest
from msgspec.structs import replace

from p2prl.errors import StoreError
from p2prl.evaluation.best import find_best
from p2prl.groups.outcomes import SCREENED_OUT
from p2prl.planning.resources import CHECKPOINT_S, COPY_EVERY_S
from p2prl.trust.audits import Audits
from p2prl.versions.weight_files import WeightStore
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import play

PACE = Pace(step_s=4.0, generate_s=0.5, encode_s=3.0)
LEARNING = Learning(groups_per_step=2, max_in_flight=4)
SWARM = Scenario(3, 1e5, 1, pace=PACE, learning=LEARNING, num_learners=2, polls_rarely=True)


async def reach(swarm, step):
    assert await swarm.until(lambda: swarm.lives and swarm.best().head.step >= step, 1e4)
    return swarm.lives[swarm.leader()]


async def while_publishing(swarm, leader):
    assert await swarm.until(lambda: leader.loops.learner._publisher.pending is None, 60, 0.05)
    assert await swarm.until(lambda: leader.loops.learner._publisher.pending, 60, 0.05)


def test_the_time_to_publish_is_hidden_behind_the_next_step():
    async def program(swarm):
        await reach(swarm, 25)
        return swarm.chain()

    alike = replace(LEARNING, group_size=32, batch_growth=1)  # No step waits for a search, or has more groups.
    chain = play(replace(SWARM, learning=alike), program)
    assert median(after.at - before.at for before, after in pairwise(chain[10:])) < 1.1 * PACE.step_s
    assert set(Counter(group.id for version in chain for group in version.groups).values()) == {1}


def test_a_step_counts_staleness_from_its_own_parent():
    async def program(swarm):
        await reach(swarm, 15)
        return swarm.chain(), swarm.recorder.made

    chain, made = play(SWARM, program)
    for version in chain:
        oldest = min(made[group.id].versions[0].step for group in version.groups)
        assert version.manifest.metrics["age_max"] == version.manifest.parent.step - oldest


def test_a_step_whose_parent_could_not_be_published_is_discarded_and_its_groups_are_used_later():
    async def program(swarm):
        leader = await reach(swarm, 5)
        await while_publishing(swarm, leader)
        publisher = leader.loops.learner._publisher
        failed = publisher.pending
        make_durable = leader.loops.follower.weights.make_durable

        async def fail_once(version):
            leader.loops.follower.weights.make_durable = make_durable
            await asyncio.sleep(2 * PACE.step_s)  # the next step is made meanwhile
            raise StoreError("the disk fails")

        leader.loops.follower.weights.make_durable = fail_once
        await reach(swarm, failed.report.version.step + 12)
        used = Counter(group.id for version in swarm.chain() for group in version.groups)
        used.update({each.group for each in swarm.recorder.given_up if each.reason == SCREENED_OUT})
        assert [used[group_id] for group_id in failed.step.group_ids] == [1] * len(failed.step.group_ids)
        assert [each.manifest.version.step for each in swarm.chain()] == [*range(1, 1 + swarm.best().head.step)]
        assert [fault.event for fault in swarm.recorder.faults] == ["loop train failed"]

    play(SWARM, program)


def test_a_version_is_announced_only_when_it_is_on_the_disk():
    async def program(swarm):
        leader = await reach(swarm, 3)
        versions = leader.stores.versions
        synced = set()
        versions.table.sync = lambda: synced.update(manifest_id for manifest_id, _ in versions.table.all())
        are_safe = []
        versions.subscribe(
            lambda move: are_safe.append(versions.head_id in synced and bool(versions.rebuild_plans(versions.head)))
        )
        await reach(swarm, 10)
        assert len(are_safe) >= 5 and all(are_safe)

    play(SWARM, program)


def test_a_pause_frees_all_memory_and_the_node_goes_on_afterwards():
    async def program(swarm):
        await reach(swarm, 14)
        for life in swarm.lives.values():
            life.context.pause.pause("")
        await asyncio.sleep(10)
        assert [life.stores.versions.files.memory.used_bytes for life in swarm.lives.values()] == [0, 0, 0]
        step = swarm.best().head.step
        for life in swarm.lives.values():
            life.context.pause.resume()
        resumed_at = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(resumed_at + 30).keys() | {swarm.leader()} == {0, 1, 2}, 600)
        assert swarm.chain()[step - 1].at < resumed_at, "nothing was trained again"
        assert not swarm.recorder.faults

    play(SWARM, program)


@pytest.mark.slow
def test_hours_cost_a_copy_each_and_the_best_version_outlives_its_deltas(monkeypatch):
    copies = Counter()
    add_state = WeightStore.add_state

    def counted(files, staged, name):
        copies[files] += staged not in files.memory
        add_state(files, staged, name)

    async def program(swarm):
        await asyncio.sleep(2.6 * COPY_EVERY_S)
        for life in swarm.lives.values():
            versions = life.stores.versions
            assert 1 <= copies[versions.files] <= 2
            assert versions.rebuild_plans(versions.head)
        leader = swarm.lives[swarm.leader()]
        best = find_best(leader.context.home.states)
        assert best.is_saved or leader.stores.versions.rebuild_plans(best.version)
        assert not swarm.recorder.faults

    monkeypatch.setattr(WeightStore, "add_state", counted)
    learning = replace(LEARNING, max_age=16, longest_wait_s=60.0, eval_prompts=4, eval_every=10)
    play(replace(SWARM, num_nodes=2, num_learners=1, pace=replace(PACE, step_s=90.0), learning=learning), program)


def on_disk(life):
    return sorted(int(path.name[:10]) for path in life.context.home.checkpoints.glob("*.json"))


@pytest.mark.slow
def test_paced_checkpoints_are_rare_but_a_failover_and_a_stop_keep_the_optimiser():
    async def program(swarm):
        leader = await reach(swarm, 40)
        assert swarm.now < CHECKPOINT_S and [on_disk(life) for life in swarm.lives.values()] == [[], [], []]
        await swarm.kill(swarm.leader())
        assert await swarm.until(lambda: swarm.chain()[-1].manifest.learner != leader.context.me, 300)
        first = next(version.manifest for version in swarm.chain() if version.manifest.learner != leader.context.me)
        assert first.version.step - first.metrics["optimiser_steps"] <= 8
        successor = await reach(swarm, first.version.step + 22)
        await successor.leave()
        assert on_disk(successor) == [successor.stores.versions.head.step]
        assert successor.stores.versions.files.is_saved(successor.stores.versions.head.hash)

    play(SWARM, program)


def test_random_audits_go_on_while_steps_overlap_with_publishing(monkeypatch):
    audited = []
    record = Audits.audited
    monkeypatch.setattr(Audits, "audited", lambda *args: audited.append(args[2]) or record(*args))

    async def program(swarm):
        await reach(swarm, 120)
        return [group.id for version in swarm.chain()[20:] for group in version.groups]

    learning = replace(LEARNING, is_dictated=True)
    after_probation = play(replace(SWARM, num_nodes=2, num_learners=1, learning=learning), program)
    assert 0 < len(set(after_probation) & set(audited)) < len(after_probation) / 5
