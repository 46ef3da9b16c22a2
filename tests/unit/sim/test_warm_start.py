"""A warm start is made once, by whoever leads, and costs no worker its standing."""

import pytest

from p2prl.step_records import DEMONSTRATIONS, RESTORED_STEP
from tests.sim import scores
from tests.sim.programs import health, scenario
from tests.sim.scenarios import Continue, OwnFault, Pace, Rest
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=2.0, generate_s=0.5)


def run(program, num_nodes=3, **values):
    async def checked(swarm):
        await program(swarm)
        first, *later = (each.manifest for each in swarm.chain())
        assert not any(DEMONSTRATIONS in each.metrics for each in later)
        assert all(each.metrics["age_max"] < each.parent.step for each in later), "no group of version 0 is trained on"
        assert (DEMONSTRATIONS in first.metrics) == (first.version.step == 1)
        for life in swarm.lives.values():
            assert not life.stores.groups.refused_here and not life.stores.groups.outbox.counts.refused

    play(scenario(num_nodes, **{"pace": PACE, "num_demonstrations": 10} | values), checked)


def progress(life):
    return life.status().training.warm_start


async def half_way(swarm):
    """Return the leader."""
    assert await swarm.until(lambda: any(progress(life).step >= 15 for life in swarm.lives.values()), 300)
    return swarm.leader()


async def reach(swarm, step):
    assert await swarm.until(lambda: swarm.lives and swarm.best().head.step >= step, 900)


@pytest.mark.parametrize(
    "values",
    [{}, {"num_learners": 2, "is_dictated": True, "scorers": (0, 1)}, {"pace": Pace(step_s=2.0, has_gpu=True)}],
    ids=["friends", "public", "gpu"],
)
def test_the_next_leader_starts_over_when_one_is_killed(values):
    async def program(swarm):
        leader = await half_way(swarm)
        assert {progress(life).num_steps for life in swarm.lives.values()} == {0, 30}
        assert progress(swarm.lives[leader]).time_left_s == pytest.approx(30, abs=8)
        await swarm.kill(leader)
        await reach(swarm, 1)
        swarm.start(leader)
        await reach(swarm, 8)
        assert swarm.chain()[0].node != leader and not any(map(progress, swarm.lives.values()))

    run(program, **values)


def test_a_leader_without_the_memory_says_so_and_gives_way():
    async def program(swarm):
        leader = await half_way(swarm)
        await swarm.happen(OwnFault(0.0, leader, 1e4, "memory"))
        assert await swarm.until(lambda: "warm start failed" in health(swarm, leader).get("learner_failed", ""), 60)
        await reach(swarm, 6)
        assert swarm.chain()[0].node != leader

    run(program)


def test_a_pause_frees_a_lone_leader_at_once():
    async def program(swarm):
        await half_way(swarm)
        await swarm.happen(Rest(0.0, 0, 60.0))
        assert await swarm.until(lambda: not progress(swarm.lives[0]).num_steps, 5) and not swarm.chain()
        await reach(swarm, 4)

    run(program, 1)


def test_a_successor_does_not_repeat_it():
    async def program(swarm):
        await reach(swarm, 4)
        await swarm.happen(Continue(0.0))
        await reach(swarm, 14)
        assert swarm.best().base.step and swarm.lives[0].context.recipe.warm_start_step == 1
        assert sum(DEMONSTRATIONS in each.manifest.metrics for each in swarm.recorder.published.values()) == 1

    play(scenario(2, pace=PACE, num_demonstrations=10), program)


def test_its_version_is_scored_also_after_a_crash_and_outlives_the_others():
    async def program(swarm):
        assert await swarm.until(lambda: swarm.best().head.step == 1, 300, 0.01)
        await swarm.kill(0)
        swarm.start(0)
        await reach(swarm, 80)
        life = swarm.lives[0]
        assert {0, 1} <= life.stores.evaluation.history.scores.keys()
        assert life.status().training.eval_warm_start == life.stores.evaluation.history.scores[1].reward
        warm, second = (each.manifest.version for each in swarm.chain()[:2])
        assert life.stores.versions.rebuild_plans(warm, second).keys() >= {warm}

    run(program, 1, eval_prompts=2, eval_every=16, max_age=4, shrinks_limits=True)


def test_a_recovery_never_goes_back_behind_it():
    class PoorDemonstrations(scores.Collapsing):
        def __call__(self, version):
            return 0.95 if not version.step else super().__call__(version)

    scoring = PoorDemonstrations()

    async def program(swarm):
        scoring.swarm = swarm
        await reach(swarm, 30)
        manifests = (each.manifest for each in swarm.chain())
        assert [each.metrics[RESTORED_STEP] for each in manifests if RESTORED_STEP in each.metrics] == [1]
        assert "warm_start_harms" in health(swarm, 0)

    with scores.scripted_scores(scoring):
        play(scenario(1, pace=PACE, num_demonstrations=10, eval_prompts=2, eval_every=4, collapses=(3,)), program)


def test_a_workers_groups_count_as_used_only_after_it():
    async def program(swarm):
        await reach(swarm, 1)
        assert not await swarm.until(lambda: swarm.lives[0].status().given.use == "used", 1.0)
        assert await swarm.until(lambda: swarm.lives[0].status().given.use == "used", 60)

    run(program, 1)


@pytest.mark.parametrize("values", [{}, {"num_learners": 3}], ids=["friends", "public"])
def test_a_learner_that_missed_it_fetches_the_reference_of_the_kl_penalty(values):
    async def program(swarm):
        leader = await half_way(swarm)
        late = next(number for number in (2, 1) if number != leader)
        await swarm.kill(late)
        await reach(swarm, 60)
        warm = swarm.chain()[0].manifest.version
        swarm.start(late)
        assert await swarm.until(
            lambda: late in swarm.lives and swarm.lives[late].context.home.reference(warm.hash).exists(), 300
        )
        for number in set(swarm.lives):
            await swarm.kill(number)
        swarm.start(late)
        assert await swarm.until(lambda: swarm.chain()[-1].node == late, 1800)
        references = {each.manifest.metrics.get("reference") for each in swarm.chain()[1:]}
        assert references == {int.from_bytes(warm.hash[:4])}

    play(
        scenario(3, pace=PACE, num_demonstrations=10, has_kl_penalty=True, max_age=4, shrinks_limits=True, **values),
        program,
    )
