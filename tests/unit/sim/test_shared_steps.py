"""Whole nodes of a committee in virtual time."""

import asyncio
import itertools
from datetime import UTC, datetime
from statistics import fmean

import pytest
from msgspec.structs import replace

from benchmarks.swarms import sharing
from p2prl.cli.render import status_text
from p2prl.learner.committee import shared_step
from p2prl.node.status.peer_rows import peer_rows
from p2prl.node.status.status import Rates, make_status
from p2prl.node.status.teamwork import Teamwork
from p2prl.runtime import codec
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import PartOffer
from p2prl.trust.reputation import short_peer_hash
from tests.sim import scripted_ports
from tests.sim.memory_transport import Link
from tests.sim.programs import scenario, versions_in
from tests.sim.scenarios import Join, Kill, Leave, OwnFault, Pace, Rest, Sleep
from tests.sim.scripted_ports import LearnerScript
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(speeds=(2.0, 1.0, 1.0), lot_group_s=2.0, step_s=0.2, encode_s=0.3)
ALONE_S = 8.2


def three(pace=PACE, num_nodes=3, num_learners=0, **values):
    # The scripted trainer takes the same time for each group, so groups are large enough to be alike in their work.
    usual = {"committee": 3, "groups_per_step": 8, "batch_growth": 1, "group_size": 16, "polls_rarely": False}
    return scenario(num_nodes, num_learners, pace, **usual | values)


def gaps(versions):
    return [after.at - before.at for before, after in itertools.pairwise(versions)]


def parts_of(swarm, node, since=0.0):
    parts = (part for each in swarm.chain() if each.at > since for part in each.manifest.parts)
    return [part for part in parts if part.member == swarm.places[node].peer]


def test_a_leader_without_members_makes_a_single_learners_requests_at_its_pace():
    async def program(swarm):
        made = await versions_in(swarm, 45)
        assert len(made) > 2 and not any(each.manifest.parts for each in made)
        return gaps(made[1:]), dict(swarm.lives[0].learner.busy_s)

    single = play(three(replace(PACE, step_s=ALONE_S), 1, committee=1), program)
    assert play(three(num_nodes=1), program) == tuple(map(pytest.approx, single))


@pytest.mark.parametrize(("committee", "is_cut"), [(1, False), (2, True)])
def test_deltas_have_small_pieces_only_where_steps_may_be_shared(committee, is_cut):
    async def program(swarm):
        made = await versions_in(swarm, 40)
        assert (len(made[-1].manifest.contents[0].pieces) > 1) == is_cut
        assert made[-1].manifest.contents[0].kind == "delta"
        assert swarm.lives[1].stores.versions.head.step >= made[-1].manifest.version.step - 1 > 0

    play(three(replace(PACE, delta_bytes=400_000), 2, committee=committee), program)


def test_friends_get_one_unit_a_version_and_are_sampled_in_turn(monkeypatch):
    async def program(swarm):
        made = (await versions_in(swarm, 75))[1:]
        assert sum(gaps(made)) < 0.75 * ALONE_S * len(gaps(made))
        for node in (1, 2):
            parts = parts_of(swarm, node)
            assert len(made) - 1 <= sum(not part.checked for part in parts) <= len(made) + 1
            assert parts[0].checked and [part.num_groups for part in parts if part.checked] == [1, 1]
        await swarm.kill(0)
        first, *later = (each.manifest for each in await versions_in(swarm, 50))
        assert first.metrics["optimiser_steps"] >= first.version.step - 6 and later[-1].parts

    monkeypatch.setattr(shared_step, "SAMPLE_EVERY", 4)
    play(three(), program)


@pytest.mark.parametrize(
    "mishap",
    [None, Kill(0, 1), Leave(0, 1), Rest(0, 1, 15), Sleep(0, 1, 15), OwnFault(0, 1, 15, "driver")],
    ids=["slow", "killed", "leaves", "pauses", "sleeps", "fails"],
)
def test_a_members_mishap_delays_one_step_by_at_most_a_step(mishap):
    async def program(swarm):
        assert await swarm.until(lambda: len(parts_of(swarm, 1)) > 1, 60, 0.1)
        await asyncio.sleep(2)
        before = swarm.chain()[-2:]
        if mishap:
            await swarm.happen(mishap)
        else:
            swarm.lives[1].learner._script._pace = replace(PACE, lot_group_s=60.0)
        usual_s, *after = gaps(before + await versions_in(swarm, 30))
        assert max(after) <= 2 * usual_s and sorted(after)[-2] < ALONE_S
        if hasattr(mishap, "for_s"):
            now = swarm.now
            assert await swarm.until(lambda: parts_of(swarm, 1, now), 60)
        assert all(len(each.groups) == 8 for each in swarm.chain()) and "false_gradients" not in swarm.recorder.warnings

    play(three(), program)


def test_a_member_that_offers_anothers_gradient_fails_no_step(monkeypatch):
    async def on_partial(steps, peer, body):
        offer = codec.decode(body, PartOffer)
        if first_hashes.setdefault(offer.parent_id, offer.part_hash) != offer.part_hash:
            copies.append(offer)
            await asyncio.sleep(0.5)  # the first file arrives, while the leader still computes
        return await original(steps, peer, codec.encode(replace(offer, part_hash=first_hashes[offer.parent_id])))

    async def program(swarm):
        await asyncio.sleep(10)
        for node in (1, 2):
            swarm.lives[node].learner._script._pace = replace(PACE, lot_group_s=0.3)
        assert len(await versions_in(swarm, 40)) > 4 and copies
        assert swarm.recorder.warnings.keys() <= {"no_peers"}

    first_hashes = {}
    copies = []
    original = shared_step.SharedSteps._on_partial
    monkeypatch.setattr(shared_step.SharedSteps, "_on_partial", on_partial)
    play(three(), program)


def test_trials_of_slow_lines_that_nobody_announced_cost_less_than_a_twentieth():
    async def program(swarm):
        made = await versions_in(swarm, 200)
        assert sum(gaps(made)) < 1.05 * ALONE_S * len(gaps(made))
        assert 0 < sum(bool(each.manifest.parts) for each in made) < len(made) / 2

    play(three(replace(PACE, part_bytes=400_000), links={1: Link(up=2e4), 2: Link(up=2e4)}, polls_rarely=True), program)


def test_no_step_is_shared_while_generation_sets_the_pace():
    async def program(swarm):
        await asyncio.sleep(80)
        assert {each.manifest.parts for each in await versions_in(swarm, 80)} == {()}

    play(three(replace(PACE, group_s=6.0), polls_rarely=True, longest_wait_s=300.0, max_in_flight=4), program)


@pytest.mark.parametrize("num_learners", [0, 3], ids=["friends", "roster"])
def test_a_large_gradient_is_recomputed_and_only_a_false_one_bars_its_member(monkeypatch, num_learners):
    def answer(script, request):
        if isinstance(request, protocol.Add) and request.max_norm < 1e9 and not num_learners:
            return protocol.Added(request.id, 1e9)
        return answers(script, request)

    async def program(swarm):
        assert await swarm.until(lambda: "false_gradients" in swarm.recorder.warnings, 150)
        now = swarm.now
        assert await swarm.until(lambda: parts_of(swarm, 2, now), 30) and not parts_of(swarm, 1)
        assert all(part.checked for part in parts_of(swarm, 2)[: 2 if num_learners else None])
        assert all(len(each.groups) == 8 for each in swarm.chain())

    answers, honest = LearnerScript.answer, scripted_ports.log_ratios
    monkeypatch.setattr(LearnerScript, "answer", answer)
    monkeypatch.setattr(scripted_ports, "log_ratios", lambda step, lies=False: honest(step))
    play(three(replace(PACE, liars=(1,)), num_learners=num_learners), program)


@pytest.mark.parametrize("has_gpu", [False, True], ids=["cpu", "gpu"])
def test_members_need_no_reward_code_and_everybody_sees_their_work_and_the_pace(has_gpu):
    async def program(swarm):
        made = (await versions_in(swarm, 90))[-8:]
        assert not swarm.lives[1].environment.num_scored and swarm.recorder.warnings.keys() <= {"no_peers"}
        alone_s = ALONE_S + 8 * pace.group_s
        for node in (0, 2):
            life = swarm.lives[node]
            shown = make_status(life.stores, life.loops, Rates())
            assert 1 < shown.training.speed_up == pytest.approx(alone_s / fmean(gaps(made)), rel=0.25)
            assert "usually gains less; this node contributes" in status_text(shown, datetime.now(UTC))
            work = {row.peer_id: row.work for row in peer_rows(life.stores)}
            assert work[swarm.places[1].peer] == "rollouts and gradients"
        _, newest = next(iter(life.stores.versions.history()))
        a_quarter = (short_peer_hash(newest.learner),) * 2 + (short_peer_hash("a friend"),) * 6
        overstated = [
            replace(each, alone_ms=10**7, workers=a_quarter, parts=()) for _, each in life.stores.versions.history()
        ]
        assert Teamwork(overstated).speed_up == 4

    pace = replace(PACE, generate_s=0.05, group_s=0.3, has_gpu=has_gpu)
    play(three(pace, scorers=(0,), polls_rarely=True), program)


def test_the_batch_grows_with_the_learners_and_shrinks_when_they_leave():
    async def program(swarm):
        assert all(len(each.groups) >= 4 for each in (await versions_in(swarm, 70))[-3:])
        for node in (1, 2, 3):
            await swarm.happen(Leave(0, node))
        made = await versions_in(swarm, 130)
        assert [len(each.groups) for each in made[-3:]] == [2] * 3
        *others, longest = sorted(gaps(made))
        # The leader waits once before it generates, for three mean steps. These may include a large one that it ended alone.
        assert max(others) < 10 and longest < 55

    pace = replace(PACE, speeds=(1.1, 1.0, 1.0, 1.0), lot_group_s=4.0)
    values = {"groups_per_step": 2, "batch_growth": 4, "longest_wait_s": 120.0, "polls_rarely": True}
    play(three(pace, 4, committee=16, **values), program)


def test_friends_who_join_a_running_swarm_share_its_steps_soon_and_do_not_flood_it():
    async def program(swarm):
        await asyncio.sleep(80)
        made = await versions_in(swarm, 90)
        assert all(each.manifest.parts for each in made[2:]) and len(made) > 10
        assert len(swarm.recorder.made) < 1.25 * 8 * len(swarm.chain())

    pace = replace(PACE, generate_s=0.1, group_s=0.5)
    events = (Join(80, 1), Join(80, 2))
    play(three(pace, longest_wait_s=120.0, events=events), program)


def test_a_member_that_gets_no_work_frees_its_trainer_until_its_next_trial(monkeypatch):
    async def program(swarm):
        def num_trainers():
            return sum(swarm.lives[node].learner.alive for node in range(3))

        for expected in (3, 2, 3):  # the standby keeps its own
            assert await swarm.until(lambda expected=expected: num_trainers() == expected, 100, 1.0)

    monkeypatch.setattr("p2prl.allocation.seats.TRIAL_S", 10.0)
    monkeypatch.setattr("p2prl.allocation.seats.REST_S", 20.0)
    play(three(replace(PACE, speeds=(8.0, 0.1, 0.1)), polls_rarely=True), program)


def test_four_equal_gpus_with_a_new_recipe_double_the_batch_and_keep_it_fresh():
    case = sharing.CASES["4x4090"]
    traces = [sharing.simulate(case, committee=4, num_versions=12, seed=seed) for seed in range(3)]
    timed = [step for trace in traces for step in trace.chain[sharing.WARM_UP :]]
    assert all(29 <= len(step.groups) <= 35 for step in timed)
    assert fmean(step.age_mean for step in timed) <= 1.5  # One run's mean varies by about 0.1.
    assert all(sharing.speed_up(case, trace) >= 2.3 for trace in traces)


def test_a_run_that_counts_rows_ends_early_with_a_scored_version():
    async def program(swarm):
        stores = [swarm.lives[node].stores for node in range(3)]
        assert await swarm.until(lambda: all(each.versions.is_finished for each in stores), 200, 1.0)
        assert not await versions_in(swarm, 30)
        sizes = [len(each.groups) for each in swarm.chain()]
        assert sum(sizes[:-1]) < 8 * 8 <= sum(sizes) and len(sizes) < 8
        assert all(len(sizes) in each.evaluation.history.scores for each in stores)

    pace = replace(PACE, step_s=6.0)  # Such fixed costs make a larger batch pay.
    play(three(pace, batch_growth=4, last_version=8, counts_rows=True, eval_prompts=4, eval_every=100), program)


def test_friends_that_generate_slowly_do_not_slow_the_versions():
    async def program(swarm):
        assert await swarm.until(lambda: len(swarm.chain()) >= 6, 200, 2.0)
        return fmean(gaps(swarm.chain()))

    pace = Pace(speeds=(1.2, 1.0, 1.0), lot_group_s=1.0, step_s=0.5, generate_s=0.5, group_s=1.0)
    slow = dict.fromkeys((1, 2), replace(pace, group_s=20.0))
    alone_s = play(scenario(1, 0, pace, groups_per_step=8, group_size=4), program)
    assert play(scenario(3, 0, pace, paces=slow, groups_per_step=8, group_size=4), program) <= 1.05 * alone_s
