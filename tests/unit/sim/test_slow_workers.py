"""Workers that are slow, far away or on a thin line are trained on, and are told the truth where they are not."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from p2prl.recipe.presets import MAX_AGE
from p2prl.trust.audits import MAX_AUDITED_VERSIONS
from tests.sim import scripted_engine, scripted_ports
from tests.sim.memory_transport import Conditions, Link
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import Swarm, play
from tests.stores import control_of

STATE_BYTES = scripted_ports.WEIGHTS_BYTES
PACE = Pace(step_s=8.5, generate_s=0.5)  # The leader generates and trains in turn, which takes 10 s with its polls.
LEARNING = Learning(groups_per_step=4, max_in_flight=8, longest_wait_s=10.0, max_age=MAX_AGE, is_dictated=True)
TWO = Scenario(2, 1e5, 1, pace=PACE, learning=LEARNING, num_learners=1, knows_workers=False, polls_rarely=True)


def trained_share(swarm: Swarm, node: int, before: float) -> float:
    """Return the share of the node's groups from before a time that were trained on."""
    trained = {group.id for version in swarm.chain() for group in version.groups}
    made = [group for group, each in swarm.recorder.made.items() if each.node == node and each.at < before]
    return sum(group in trained for group in made) / len(made)


def codes(swarm: Swarm, node: int) -> list[str]:
    """Return the node's notices, but for the one that comes when the scripted policy has solved its task."""
    return [item.code for item in swarm.lives[node].status().health if item.code != "little_signal"]


@pytest.mark.parametrize(
    "num_batches", [pytest.param(1, marks=pytest.mark.slow), pytest.param(6, marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
def test_a_worker_that_is_1800_s_behind_is_trained_on_as_often_as_a_fresh_one(num_batches: int) -> None:
    """The learner's cache holds 12 states, and each of the slow worker's groups is audited under rebuilt weights."""

    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(1800 * num_batches + 200)
        shares = [trained_share(swarm, node, swarm.now - 150) for node in (0, 1)]
        print(f"trained on: {shares}, {swarm.trained_by()}; {len(swarm.chain())} versions")
        assert shares == [1.0, 1.0]
        assert 175 <= max(version.manifest.metrics["age_max"] for version in swarm.chain()) <= MAX_AGE
        assert len(swarm.lives[0].stores.versions.files.held.states) <= 12 + MAX_AUDITED_VERSIONS
        assert codes(swarm, 1) == []

    play(replace(TWO, paces={1: replace(PACE, generate_s=1800.0)}, cache_bytes=12 * STATE_BYTES), program)


def test_old_weights_stay_within_reach_as_the_oldest_state_moves_on() -> None:
    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: swarm.best().head.step > 90, 1000, 5.0)
        versions, weights = swarm.lives[0].stores.versions, swarm.lives[0].loops.follower.weights
        assert len(versions.files.held.states) <= 3
        oldest = [manifest.version for _, manifest in versions.history()][learning.max_age]
        await weights.rebuild(oldest)
        assert versions.has_state(oldest)

    learning = replace(LEARNING, max_age=20, groups_per_step=2)
    play(
        replace(TWO, num_nodes=1, pace=Pace(step_s=1.0), learning=learning, cache_bytes=int(3.6 * STATE_BYTES)), program
    )


@pytest.mark.slow
def test_a_slow_batch_takes_few_versions_and_spreads_them(monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(10)
        engine, loads = swarm.lives[1].engine._script._engine, list[float]()
        load = engine.load
        monkeypatch.setattr(engine, "load", lambda *given: (loads.append(swarm.now), load(*given)))
        await asyncio.sleep(190)
        ends = sorted({each.at for each in swarm.recorder.made.values() if each.node == 1})
        during = [at for at in loads if ends[-1] - 60 < at < ends[-1]]
        assert 3 <= len(during) < MAX_AUDITED_VERSIONS and during[-1] - during[0] > 30

    pace = Pace(step_s=2.0)
    # A newcomer that the leader has called would keep one version for its whole batch.
    play(replace(TWO, pace=pace, paces={1: replace(pace, generate_s=60.0)}, lets_rest=False), program)


@pytest.mark.slow
def test_without_verifiable_sampling_only_the_old_tokens_of_a_group_are_given_up() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(330)
        assert trained_share(swarm, 1, swarm.now - 70) == 1.0
        assert max(version.manifest.metrics["age_max"] for version in swarm.chain()) > 8
        assert {len(version.groups) for version in swarm.chain()} == {4}, "a newcomer's groups shortened a batch"

    learning = replace(LEARNING, max_age=8, is_dictated=False)
    play(replace(TWO, learning=learning, paces={1: replace(PACE, generate_s=120.0)}), program)


def test_a_group_may_take_minutes_to_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2prl.groups.exchange.ITEM_BYTES", 512)  # as the line, a thirtieth of a real one's

    async def program(swarm: Swarm) -> None:
        assert await swarm.until(lambda: swarm.trained_by()[1], 400, 5.0)
        first = min(each.at for each in swarm.recorder.made.values() if each.node == 1)
        assert swarm.now - first > 70 and not swarm.lives[0].context.log.faults.by_kind["unreachable"]

    learning = replace(LEARNING, group_size=256, groups_per_step=1, max_in_flight=1, is_dictated=False)
    play(replace(TWO, learning=learning, links={1: Link(up=120)}), program)


@pytest.mark.slow
def test_a_worker_whose_line_is_slower_than_the_versions_skips_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """A delta takes 1.5 versions, and a keyframe 15. No cap tells the node that its line is slow."""
    monkeypatch.setattr(scripted_ports, "WEIGHTS_BYTES", 600_000)

    async def program(swarm: Swarm) -> None:
        behind = list[int]()
        for _ in range(14):
            await asyncio.sleep(50)
            behind.append(swarm.best().head.step - swarm.lives[1].stores.versions.head.step)
            assert abs(swarm.lives[1].status().policy.behind - behind[-1]) <= 2
        assert 10 < max(behind) < 45
        assert not swarm.recorder.lost and swarm.trained_by(swarm.now - 200)[1]

    learning = replace(LEARNING, groups_per_step=2, max_age=64)
    play(replace(TWO, pace=replace(PACE, delta_bytes=60_000), learning=learning, links={1: Link(down=4500)}), program)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("group_s", "surplus", "max_in_flight", "lowest", "highest"),
    [(0.25, 4, 8, 2 / 3, 3 / 2), (0.25, 1, 4, 2 / 3, 3 / 2), (0.0, 1, 8, 2, 24), (0.0, 4, 8, 2, 4 * 24)],
    ids=["scarce", "scarce, with a quota that must stretch", "surplus", "screening keeps one in four"],
)
def test_equal_machines_at_20_and_400_ms_contribute_alike_unless_there_is_a_surplus(
    group_s, surplus, max_in_flight, lowest, highest
) -> None:
    async def program(swarm: Swarm) -> Counter[int]:
        await asyncio.sleep(25)
        since = swarm.now
        await asyncio.sleep(25)
        assert swarm.leader() == 0
        # Which of a step's groups are trained on, and which are only compared, depends on their rewards.
        compared = {prefix for each in swarm.chain() if each.at >= since for prefix in each.manifest.screened_out}
        makers = (made.node for group_id, made in swarm.recorder.made.items() if group_id[:8] in compared)
        return swarm.trained_by(since) + Counter(makers)

    pace = Pace(step_s=0.25, generate_s=0.05, follow_s=0.02, load_s=0.01, group_s=group_s, speeds=(2.0, 1.0, 1.0))
    learning = Learning(groups_per_step=4, max_in_flight=max_in_flight, surplus=surplus, batch_growth=1)
    near = Conditions(latency_s=0.01, jitter_s=0.001)
    used = play(Scenario(3, 1e3, 1, near, pace=pace, learning=learning, links={2: Link(0.19)}), program)
    print(used)
    assert lowest < used[1] / used[2] < highest


def test_a_worker_whose_groups_come_too_late_is_told_so_and_counts_each_once() -> None:
    async def program(swarm: Swarm) -> None:
        assert await swarm.until(lambda: codes(swarm, 1), 200, 5.0)
        await asyncio.sleep(10)
        status = swarm.lives[1].status()
        (problem,) = status.health
        assert problem.code == "groups_lost" and "too old" in problem.message and "max_age" in problem.fix
        assert (
            status.given.too_old + sum(status.given.refused.values()) == status.given.groups > status.given.trained == 0
        )
        assert codes(swarm, 0) == []

    play(replace(TWO, learning=replace(LEARNING, max_age=8), paces={1: replace(PACE, generate_s=120.0)}), program)


def test_a_worker_that_is_too_far_behind_says_how_far_and_why_it_waits() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(30)
        swarm.world.network.links[swarm.places[1].peer] = Link(down=1)
        assert await swarm.until(lambda: codes(swarm, 1) == ["behind"], 110)
        status = swarm.lives[1].status()
        assert status.policy.behind > 4 and status.swarm.policy_version != status.policy.version
        swarm.world.network.links.clear()
        assert await swarm.until(lambda: not codes(swarm, 1) and swarm.lives[1].status().policy.behind <= 1, 90)

    play(replace(TWO, pace=Pace(step_s=3.0), learning=replace(LEARNING, max_age=4)), program)


def test_a_worker_in_quarantine_is_told_so_even_after_a_restart() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(20)
        swarm.lives[0].loops.verdicts.refuse(swarm.places[1].peer, bytes(32), "undrawn_maker")
        await swarm.kill(1)
        swarm.start(1)
        assert await swarm.until(lambda: codes(swarm, 1) == ["quarantined"], 60)
        life = swarm.lives[1]
        report = await control_of(life.stores, life.loops).doctor()
        assert any(check.name == "quarantined" and check.level == "warn" and check.fix for check in report.checks)

    play(TWO, program)


def test_every_node_of_a_swarm_with_equal_rewards_says_that_it_learns_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.0)
    monkeypatch.setattr("p2prl.evaluation.diagnosis.signal.START_GROUPS", 16)

    async def program(swarm: Swarm) -> None:
        assert await swarm.until(lambda: codes(swarm, 0) == codes(swarm, 1) == ["standstill"], 100, 2.0)

    play(TWO, program)


@pytest.mark.parametrize("groups_per_step", [1, 8])
def test_new_keys_get_a_place_however_few_groups_the_proven_workers_have(groups_per_step: int) -> None:
    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: len(swarm.chain()) >= 16, 400, 5.0)
        trained = swarm.trained_by()
        assert 2 <= trained[1] <= trained.total() / 4 + 1

    learning = replace(LEARNING, groups_per_step=groups_per_step, max_in_flight=2, longest_wait_s=2.0)
    play(replace(TWO, pace=Pace(step_s=2.0, generate_s=0.1), learning=learning), program)
