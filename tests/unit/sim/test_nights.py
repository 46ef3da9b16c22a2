"""Members return after more versions than a node keeps without gaps, and forks span evaluations."""

import asyncio
import re
import shutil

import pytest
from msgspec.structs import replace

from p2prl.config import NodeSection
from p2prl.evaluation import store
from p2prl.evaluation.best import find_best
from p2prl.evaluation.loops import curve_exchange
from p2prl.models.state import state_hash
from p2prl.node.notices import branch_notices
from p2prl.node.public import split_notice
from tests.sim import scores
from tests.sim.best_versions import stored
from tests.sim.long_run_limits import MAX_AGE, NIGHT_VERSIONS
from tests.sim.programs import health, roll_back, scenario
from tests.sim.scenarios import Continue, Cut, Join, Night, Pace, Remove, Rest
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=2.0, generate_s=1.0)
PEAK = 20


def peaked(version):
    return round(scores.score_of(version) + 0.3 * (version.step == PEAK), 4)


def run(program, num_nodes, num_learners=0, scoring=peaked, **values):
    values = {"max_age": MAX_AGE, "eval_prompts": 2, "eval_every": 4, "shrinks_limits": True} | values
    with scores.scripted_scores(scoring):
        play(scenario(num_nodes, num_learners, PACE, **values), program)


def versions(swarm, number):
    return swarm.lives[number].stores.versions


def chain_of(swarm, number):
    return swarm.recorder.ancestry(versions(swarm, number).head_id).keys()


async def reach(swarm, number, step):
    assert await swarm.until(lambda: versions(swarm, number).head.step >= step, 600, 1.0)


async def settle(swarm, trained, scoring=peaked):
    assert await swarm.until(lambda: all(trained <= chain_of(swarm, number) for number in swarm.lives), 90, 2.0)
    await swarm.until(lambda: not scores.unsettled(swarm, scoring), 120, 2.0)
    assert scores.unsettled(swarm, scoring) == {} and not list(scores.misplaced(swarm, scoring))


@pytest.mark.parametrize(("num_nodes", "num_learners", "is_paused"), [(3, 0, False), (4, 0, True), (3, 3, False)])
def test_all_but_one_return_together_and_get_the_curves_and_the_best_version(num_nodes, num_learners, is_paused):
    async def program(swarm):
        await reach(swarm, 0, 14)
        await swarm.suffer(Night(0, tuple(range(num_nodes - 1)), NIGHT_VERSIONS, is_paused))
        await settle(swarm, chain_of(swarm, num_nodes - 1))
        founder, friend = stored(swarm, 0), stored(swarm, num_nodes - 1)
        assert founder.best() == friend.best() == (PEAK, peaked(founder.version(PEAK)))
        assert [*founder.curves().items()][1:56] == [*friend.curves().items()][1:56]
        assert not any(versions(swarm, number).dropped.branches for number in swarm.lives), "nothing was lost"

    run(program, num_nodes, num_learners)


async def all_have(swarm, trained):
    return await swarm.until(lambda: all(trained <= chain_of(swarm, number) for number in swarm.lives), 90, 2.0)


def test_learners_that_return_before_the_nights_leader_give_up_their_own_versions():
    """They train past a milestone. A fourth learner stays offline, and a newcomer has only ever seen their branch."""

    async def program(swarm):
        await reach(swarm, 0, 14)
        for number in (1, 2):
            await swarm.stop(number)
        await reach(swarm, 0, 56)
        night = chain_of(swarm, 0)
        await swarm.stop(0)
        for number in (1, 2, 4):
            swarm.start(number)
        await reach(swarm, 1, 17)
        swarm.start(0)
        assert await all_have(swarm, night)

    run(program, 5, 4, events=(Join(9e4, 3), Join(9e4, 4)), eval_prompts=0)


def test_learners_follow_a_much_faster_leader_after_a_short_absence():
    """The absence lasts fewer than eight of their own steps."""

    async def program(swarm):
        await reach(swarm, 0, 3)
        swarm.start(2)
        await reach(swarm, 2, 3)
        await swarm.suffer(Night(0, (0, 1), 36, False))
        assert await all_have(swarm, chain_of(swarm, 2))

    slow = Pace(step_s=30.0, generate_s=1.0)
    paces = {0: slow, 1: slow, 2: Pace(step_s=1.0, generate_s=0.5)}
    run(program, 3, 3, paces=paces, events=(Join(9e4, 2),), committee=1, eval_prompts=0)


@pytest.mark.parametrize("chosen", [0, 2])
def test_both_sides_of_a_split_name_the_command_that_settles_it(chosen):
    """Node 2 is faster and trains apart, which peers can't tell from a forgery. The others rest before they meet it."""

    def notices(swarm):
        return [health(swarm, number).get(split_notice.NOTICE) for number in sorted(swarm.lives)]

    async def program(swarm):
        await reach(swarm, 0, 9)
        await swarm.happen(Cut(0, (2,), 1e4))
        await reach(swarm, 2, 62)
        for number, rest_s in enumerate((110, 110, 130)):
            await swarm.happen(Rest(0, number, rest_s))
        await asyncio.sleep(140)
        branches = {number: chain_of(swarm, number) for number in (0, 2)}
        swarm.world.network.heal()
        assert await swarm.until(lambda: all(notices(swarm)), 90, 2.0)
        assert all(branches[0] <= chain_of(swarm, number) for number in (0, 1, 3))
        own, other = re.findall(r"swarm roster --recipe \w+ --go-on-from (\w{64})", notices(swarm)[0])
        roll_back(swarm, named := bytes.fromhex(other if chosen else own))
        kept = swarm.recorder.ancestry(named).keys()
        assert len(branches[chosen] - kept) <= 3, "only versions that were made after the two sides met may be missing"
        assert await all_have(swarm, kept)
        assert await swarm.until(lambda: not any(notices(swarm)), 2 * split_notice.ROUND_S, 2.0)

    slow = Pace(step_s=12.0, generate_s=1.0, speeds=(4.0,))
    paces = {0: slow, 1: slow, 2: Pace(step_s=1.5, generate_s=1.0), 3: slow}
    run(program, 4, 3, paces=paces, committee=1, eval_prompts=0)


@pytest.mark.parametrize("has_gone_back", [False, True])
def test_a_relay_alone_brings_a_friend_up_to_date(monkeypatch, has_gone_back):
    def section(name):
        return NodeSection(name=name, role="relay" if name == "node 2" else "full")

    async def program(swarm):
        await reach(swarm, 1, 14)
        await swarm.stop(1)
        shutil.rmtree(swarm.places[1].home.of(swarm.swarm_id).blobs)
        if has_gone_back:
            owner = swarm.lives[0].context
            owner.rosters.go_on_from([*chain_of(swarm, 0)][4], owner.identity)
        await reach(swarm, 2, 62)
        await swarm.stop(0)
        swarm.start(1)
        assert await all_have(swarm, chain_of(swarm, 2))

    monkeypatch.setattr("tests.sim.life.NodeSection", section)
    run(program, 3, eval_prompts=0)


def test_a_node_starts_with_a_notice_of_damaged_credit():
    async def program(swarm):
        await reach(swarm, 0, 1)
        await swarm.stop(0)
        swarm.places[0].home.of(swarm.swarm_id).own_manifests.write_bytes(b"damage" * 9)
        swarm.start(0)
        assert await swarm.until(lambda: swarm.lives and branch_notices.CREDIT_DAMAGED in health(swarm, 0), 30, 1.0)

    run(program, 1)


@pytest.mark.parametrize("last_step", [15, 18])
def test_friends_who_trained_apart_rejoin_the_next_day_and_learn_what_they_lost(last_step):
    """Version 16 is a milestone, so that only the second fork shows in the manifests."""

    async def program(swarm):
        await reach(swarm, 0, 9)
        await swarm.happen(Cut(0, (1, 2), 80))
        await reach(swarm, 1, last_step)
        follower = 2 if swarm.lives[1].stores.leadership.leads else 1
        evening = chain_of(swarm, follower)
        await asyncio.gather(swarm.kill(1), swarm.kill(2))
        await reach(swarm, 0, 70)
        swarm.start(follower)
        await settle(swarm, chain_of(swarm, 0))
        await asyncio.sleep(branch_notices.POLL_S)
        assert f"node lost {len(evening - chain_of(swarm, 0))} versions" in health(swarm, follower)["branch_dropped"]

    run(program, 3)


@pytest.mark.parametrize("better", [0, 1])
@pytest.mark.parametrize("ends_in_successor", [False, True])
def test_no_score_passes_to_the_weights_of_another_branch(better, ends_in_successor):
    published = []

    def scoring(version):
        is_lucky = any(each.node == better and each.manifest.version == version for each in published[0].values())
        return round(scores.score_of(version) + 0.3 * (is_lucky and version.step == 12), 4)

    async def program(swarm):
        published.append(swarm.recorder.published)
        await reach(swarm, 0, 5)
        await swarm.happen(Cut(0, (1,), 60))
        await asyncio.sleep(50)
        truth = swarm.recorder.ancestry(versions(swarm, 0).head_id)
        if ends_in_successor:
            await swarm.suffer(Continue(0))
        await asyncio.sleep(100)
        await settle(swarm, chain_of(swarm, 0), scoring)
        truth = (truth if ends_in_successor else {}) | swarm.recorder.ancestry(swarm.best().head_id)
        by_step = {each.manifest.version.step: each.manifest.version for each in truth.values()}
        for home in (stored(swarm, 0), stored(swarm, 1)):
            step, score = home.best()
            assert (home.version(step), score) == (by_step[step], scoring(by_step[step]))
            assert home.curves()[12]["eval_reward"] == scoring(by_step[12])

    run(program, 2, scoring=scoring)


def test_a_removed_member_that_meets_returning_friends_first_replaces_nothing():
    async def program(swarm):
        await reach(swarm, 0, 10)
        for number in (1, 2):
            await swarm.stop(number)
        await swarm.happen(Remove(0, 3, 1e4))
        await asyncio.sleep(6)
        owner = swarm.lives[0].context
        owner.rosters.go_on_from(versions(swarm, 0).head_id, owner.identity)
        await reach(swarm, 0, 60)
        trained = chain_of(swarm, 0)
        await swarm.stop(0)
        for number in (1, 2):
            swarm.start(number)
        await reach(swarm, 1, 75)
        swarm.start(0)
        await asyncio.sleep(40)
        await swarm.kill(3)
        await settle(swarm, trained)

    run(program, 4)


@pytest.mark.parametrize("lies_about", ["a score", "the weights"])
def test_one_learner_of_a_public_swarm_does_not_decide_the_best_version(monkeypatch, lies_about):
    ask = curve_exchange.CurveExchange._ask

    async def program(swarm):
        await reach(swarm, 0, 10)
        await swarm.stop(0)
        await reach(swarm, 1, 60)
        liar = swarm.lives[3 - swarm.leader()].context

        async def flattering(exchange, peer, *args, **options):
            records = await ask(exchange, peer, *args, **options)
            false = {"eval_reward": 1.0, "eval_step": 24.0}
            return [replace(each, score=false) if (peer, each.step) == (liar.me, 24) else each for each in records]

        if lies_about == "a score":
            monkeypatch.setattr(curve_exchange.CurveExchange, "_ask", flattering)
        else:
            path = find_best(liar.home.states).path
            path.unlink()
            path.write_bytes(swarm.world.base_path.read_bytes())
        swarm.start(0)
        await settle(swarm, chain_of(swarm, 1))
        best = stored(swarm, 0).kept_best()
        assert best.version.step == PEAK and state_hash(best.path) == best.version.hash

    run(program, 3, 3)


def test_a_successor_prunes_its_history_and_a_friend_returns_to_it_twice():
    """The second time, the friend has no parent of its newest milestone, version 64."""

    async def program(swarm):
        await reach(swarm, 0, 5)
        await swarm.suffer(Continue(0))
        await asyncio.sleep(20)
        for morning in (86, 125):
            await swarm.stop(1)
            await reach(swarm, 0, morning)
            swarm.start(1)
            await settle(swarm, chain_of(swarm, 0))
        assert not swarm.recorder.faults

    run(program, 2)


@pytest.mark.parametrize("num_nodes", [1, 2])
def test_damaged_rows_cost_no_weights_and_a_friend_replaces_them(num_nodes):
    damaged = (10, PEAK)

    async def program(swarm):
        await reach(swarm, 0, 38)
        database = swarm.places[0].database
        for step in damaged:
            ((record,),) = database.run("SELECT record FROM curves WHERE step = ?", (step,))
            flipped = record[:40] + bytes([record[40] ^ 1]) + record[41:]
            database.run("UPDATE curves SET record = ? WHERE step = ?", (flipped, step))
        assert f"--version {PEAK}" in stored(swarm, 0).best_warnings()[0]
        list(swarm.lives[0].stores.evaluation.curves().all())  # The page reads the curves.
        await reach(swarm, 0, 50)
        home = stored(swarm, 0)
        assert home.best() == (PEAK, peaked(home.version(PEAK)))
        assert store.DAMAGED in swarm.lives[0].context.log.notices
        assert [step for step in damaged if "reward" in home.curves().get(step, {})] == [*damaged] * (num_nodes - 1)

    run(program, num_nodes)
