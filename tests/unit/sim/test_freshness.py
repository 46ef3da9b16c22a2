"""A swarm adds little staleness of its own, and slow workers don't displace fresh rollouts."""

import asyncio
from datetime import UTC, datetime
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2prl.cli.render import status_text
from p2prl.rollout.loop import RolloutLoop
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import play

pytestmark = pytest.mark.slow


def crowd(num_slow, step_s, slow_steps=24, **values):
    """A leader and two fast workers, which can fill every batch, and slow workers."""
    pace = Pace(step_s=step_s, generate_s=step_s / 4)
    learning = Learning(groups_per_step=8, max_in_flight=16, longest_wait_s=step_s, **values)
    paces = {3 + number: replace(pace, generate_s=slow_steps * step_s) for number in range(num_slow)}
    return Scenario(3 + num_slow, 1e5, 1, pace=pace, learning=learning, num_learners=1, polls_rarely=True, paces=paces)


async def watch(swarm, duration_s):
    """Return the staleness of each group that is trained on in this time, from the start of its generation."""
    num_before = len(swarm.chain())
    await asyncio.sleep(duration_s)
    versions = swarm.chain()[num_before:]
    made = swarm.recorder.made
    return [each.manifest.parent.step - made[group.id].step for each in versions for group in each.groups]


@pytest.mark.parametrize(
    ("values", "staleness"),
    [({}, 2.0), ({"committee": 1, "surplus": 1}, 1.5), ({"committee": 1}, 2.0)],
    ids=["real model", "no screening", "built-in model"],
)
def test_fast_workers_generate_just_in_time(values, staleness):
    """With screening, the mean lies between 1.5 and 1.95, depending on the seed and the swarm's id."""

    async def program(swarm):
        await asyncio.sleep(150)
        ages = await watch(swarm, 300)
        print(f"mean staleness {fmean(ages):.2f}, {len(ages)} of 240 groups")
        assert fmean(ages) <= staleness
        assert len(ages) >= 0.95 * 240
        status = swarm.lives[1].status()
        last = status.training.last
        assert last["age_waiting"] == pytest.approx(last["age_mean"], abs=0.3)
        assert f"{last['age_waiting']:.1f} from waiting" in status_text(status, datetime.now(UTC))

    play(crowd(0, 10.0, **values), program)


def test_slow_workers_rest_and_say_why_and_take_over_when_the_fast_ones_leave():
    async def program(swarm):
        await asyncio.sleep(80)
        slow = [swarm.lives[number] for number in range(3, 7)]
        assert await swarm.until(lambda: any("others_are_fresher" in it.status().state.reasons for it in slow), 60, 1.0)
        ages = await watch(swarm, 100)
        assert 0.85 <= fmean(age < 5 for age in ages) < 1  # A slow worker needs five steps for a group.
        assert not swarm.lives[3].status().health
        await swarm.kill(1)
        await swarm.kill(2)
        await asyncio.sleep(60)
        since = swarm.now
        await asyncio.sleep(60)
        trained = swarm.trained_by(since)
        assert trained.total() - trained[0] > trained.total() / 4  # The leader searches too, and is five times as fast.
        assert not swarm.recorder.lost

    play(crowd(4, 4.0, slow_steps=5), program)


@pytest.mark.long
def test_slow_workers_bring_no_burst_of_stale_groups_before_the_leader_has_ranked_them(monkeypatch):
    async def program(swarm):
        await asyncio.sleep(160)
        return sum(age > 5 for age in await watch(swarm, 80))

    def count_stale_groups():
        return sum(play(replace(crowd(6, 4.0, slow_steps=12), seed=seed), program) for seed in range(1, 5))

    num_stale = count_stale_groups()
    monkeypatch.setattr(RolloutLoop, "_awaits_rank", lambda _: False)
    assert num_stale <= 0.8 * count_stale_groups()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_40_slow_workers_leave_most_groups_fresh():
    async def program(swarm):
        await asyncio.sleep(1500)
        ages = await watch(swarm, 900)
        share = fmean(age <= 2 for age in ages)
        print(f"{share:.1%} of {len(ages)} groups are at most 2 versions stale; the mean is {fmean(ages):.2f}")
        assert (
            max(ages) <= 40
        )  # A slow worker needs 24 steps, and one that has rested first fetches the newest version.
        assert 0.85 <= share < 1
        assert len(ages) >= 0.95 * 720

    play(crowd(40, 10.0, surplus=4), program)  # Without a cap, the search would need the slow workers too.
