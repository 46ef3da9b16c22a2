"""Whole nodes of a swarm with tools, in virtual time."""

import asyncio
import heapq
import struct

import pytest
from msgspec.structs import replace

from p2prl.founder_code import endings
from p2prl.founder_code.episodes import EpisodesLost, HostBusy, ProcessLost, SampledTurn
from p2prl.groups.episodes import host, remote
from p2prl.groups.episodes.records import METHOD, RoundReply, RoundRequest, RoundTurns, receipt_of, wrong_receipt
from p2prl.groups.episodes.remote import Hosts
from p2prl.groups.eval_samples import shown_group
from p2prl.models.chat.char_tokenizer import END_ID, VOCAB_SIZE
from p2prl.records import Completion, Segment
from p2prl.rollout.messages import Generate, Generated
from p2prl.runtime import codec
from p2prl.trust.reputation import INNOCENT
from tests.sim.invariants import broken
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import LEADER, Kill, Learning, Pace, Scenario
from tests.sim.scripted_ports import EngineScript
from tests.sim.scripted_tools import ScriptedTools
from tests.sim.swarm import play, run

COUNTER = 10**6  # beyond those that the worker uses itself
TURNS = (SampledTurn((5, END_ID)),) * 2


def with_idle_pair(program, **learning):
    """Run `program(learner, worker, hosts)` in a public swarm that has finished training."""

    async def prepared(swarm):
        await asyncio.sleep(30)
        learner, worker = (place.life for place in swarm.places)
        assert learner.stores.versions.is_finished and not learner.loops.host.num_open
        await program(learner, worker, Hosts(worker.context, worker.stores.leadership, worker.loops.host, VOCAB_SIZE))

    learning = Learning(scorers=(0,), tool_turns=3, last_version=2, **learning)
    play(Scenario(2, 400.0, learning=learning, num_learners=1, polls_rarely=True), prepared)


@pytest.mark.slow
@pytest.mark.parametrize("num_learners", [0, 3], ids=["friends", "founder"])
def test_training_outlives_a_host_and_nobody_is_blamed(num_learners):
    seen = {}

    def watch(at, places):
        if life := places[3].life:
            seen["calls"] = life.environment.counts
            seen["refused"] = life.stores.groups.outbox.counts.refused
            seen["head"] = life.stores.versions.manifest(life.stores.versions.head_id)
            seen["admitted", at > 40] = life.stores.groups.outbox.counts.admitted

    learning = Learning(scorers=(0, 1, 2), tool_turns=3, is_dictated=bool(num_learners), eval_prompts=4)
    scenario = Scenario(4, 90.0, 1, events=(Kill(25.0, LEADER),), learning=learning, num_learners=num_learners)
    trace = run(scenario, watch)
    assert broken(trace) == ()
    assert seen["admitted", True] > seen["admitted", False] > 0
    assert not seen["calls"] and not seen["refused"]
    assert (seen["head"].metrics["episode_turns"], seen["head"].metrics["tool_calls"]) == (3, 2)


def test_a_round_is_played_once_whatever_a_repeated_request_says():
    async def program(learner, worker, hosts):
        async def send(number, token):
            data = codec.encode(RoundTurns((SampledTurn((token, END_ID)),) * 2))
            request = codec.encode(RoundRequest(COUNTER, number, len(data), 0, data))
            return codec.decode(await worker.context.transport.call(learner.context.me, METHOD, request), RoundReply)

        before = learner.environment.counts.copy()
        assert await send(0, 5) == await send(0, 5)
        first, second = await asyncio.gather(send(1, 5), send(1, 6))
        assert first.part and first == second == await send(1, 7)
        assert learner.environment.counts - before == {"resets": 1, "calls": 2}
        assert (await send(0, 5)).error and (await send(3, 5)).error

    with_idle_pair(program)


def test_a_receipt_holds_only_for_its_own_group_and_from_a_learner():
    async def program(learner, worker, hosts):
        def reason(group):
            return wrong_receipt(group, learner.context.swarm, 1, learner.context.rosters.may_learn)

        groups = learner.stores.groups
        (group,) = groups.load([groups.sample("newest", None, worker.context.me, 1)[0].id]).values()
        assert reason(group) == ""
        changes = {"counter": COUNTER, "prompt_ids": (5,), "trajectories": group.trajectories[::-1], "receipt": b""}
        assert {reason(replace(group, **{name: value})) for name, value in changes.items()} == {"bad_receipt"}
        assert reason(replace(group, receipt=worker.context.sign_record(receipt_of(group)))) == "unknown_host"
        assert "unknown_host" in INNOCENT, "a learner's place on the roster may expire in mid-episode"

    with_idle_pair(program)


def test_a_worker_gets_a_share_of_the_room_and_loses_what_it_abandons():
    async def program(learner, worker, hosts):
        opened = await asyncio.gather(*(hosts.open(COUNTER + number) for number in range(20)), return_exceptions=True)
        slow, *abandoned = [each for each in opened if not isinstance(each, HostBusy)]
        assert 1 < learner.loops.host.num_open <= learner.context.config.reward.episodes // 64 // 2
        for episodes in abandoned:
            episodes.close()
        await asyncio.sleep(host.SILENCE_S + host.SWEEP_S)
        assert learner.loops.host.num_open == 1 and all(await slow.reply(TURNS * 32))
        slow.close()

    with_idle_pair(program, group_size=64)


def test_long_turns_and_slow_tools_get_through_and_a_crash_costs_no_reputation():
    async def program(learner, worker, hosts):
        learner.environment.tool_s = 25.0
        episodes = await hosts.open(COUNTER)
        assert all(await episodes.reply([SampledTurn((5,) * 40_000)] * 2))
        learner.environment.crashes = True
        with pytest.raises(EpisodesLost):
            await episodes.reply(TURNS)
        episodes.close()
        assert "took too long" in learner.context.log.notices[host.NOTICE].message
        assert not learner.context.trust.standing(worker.context.me).verdicts.refused
        (await hosts.open(COUNTER + 1)).close()
        with pytest.raises(HostBusy):
            await hosts.open(COUNTER + 2)

    with_idle_pair(program, max_new_tokens=40_000)


@pytest.mark.parametrize(
    ("error", "num_open", "is_own"),
    [(ProcessLost, 0, False), (HostBusy, 1, False), (HostBusy, 0, True), (EpisodesLost, 1, True)],
)
def test_a_host_does_not_step_down_because_others_end_or_fill_its_tools(monkeypatch, error, num_open, is_own):
    async def fails(self, row, size, seed):
        raise error("no episodes")

    async def program(learner, worker, hosts):
        own = Hosts(learner.context, learner.stores.leadership, learner.loops.host, VOCAB_SIZE)
        opened = [await hosts.open(COUNTER) for _ in range(num_open)]
        monkeypatch.setattr(ScriptedTools, "reset", fails)
        for number in range(6):
            with pytest.raises(HostBusy):
                await own.open(COUNTER + number)
            await asyncio.sleep(10)
        assert bool(learner.context.fitness.num_setbacks) == is_own
        for episodes in opened:
            episodes.close()

    with_idle_pair(program)


def test_a_worker_takes_no_reply_that_would_get_its_group_refused():
    async def program(learner, worker, hosts):
        async def outside_the_vocabulary(results):
            return ((VOCAB_SIZE,),) * len(results)

        learner.environment.encode_results = outside_the_vocabulary
        episodes = await hosts.open(COUNTER)
        with pytest.raises(EpisodesLost, match="does not allow"):
            await episodes.reply(TURNS)
        episodes.close()

    with_idle_pair(program)


def test_an_unexpected_error_at_the_host_ends_the_episodes():
    async def program(learner, worker, hosts):
        async def broken(results):
            raise KeyError("tool")

        learner.environment.encode_results = broken
        episodes = await hosts.open(COUNTER)
        with pytest.raises(EpisodesLost, match="the host failed"):
            await episodes.reply(TURNS)
        episodes.close()
        assert any("KeyError" in notice.message for notice in learner.context.log.notices.values())

    with_idle_pair(program)


@pytest.mark.slow
@pytest.mark.parametrize("scorers", [(0,), (0, 1)], ids=["alone", "with a standby"])
def test_a_worker_leaves_a_host_that_loses_its_episodes(scorers):
    async def program(swarm):
        await asyncio.sleep(30)
        leader, worker = swarm.lives[swarm.leader()], swarm.lives[2]
        leader.loops.rollout._num_allowed = lambda num_in_flight: 0
        leader.environment.crashes = True
        await asyncio.sleep(60)
        resets, made = leader.environment.counts["resets"], worker.stores.groups.outbox.counts.groups
        await asyncio.sleep(120)
        assert leader.environment.counts["resets"] - resets <= 32
        if len(scorers) > 1:
            assert worker.stores.groups.outbox.counts.groups > made
            return
        assert "the tools failed" in worker.context.log.notices[remote.LOST_NOTICE].message
        leader.environment.crashes = False
        await swarm.until(lambda: remote.LOST_NOTICE not in worker.context.log.notices, 200)

    learning = Learning(scorers=scorers, tool_turns=3, groups_per_step=8, max_in_flight=8)
    pace = Pace(step_s=5.0, generate_s=4.0)
    play(Scenario(3, 600.0, learning=learning, pace=pace, num_learners=len(scorers), polls_rarely=True), program)


def test_the_host_says_when_no_worker_samples_its_episodes():
    async def program(learner, worker, hosts):
        for number in range(4):
            (await hosts.open(COUNTER + number)).close()
            assert host.NO_TURNS not in learner.context.log.notices
            await asyncio.sleep(host.SILENCE_S - 5)
        await asyncio.sleep(15)
        assert "no worker can run" in learner.context.log.notices[host.NO_TURNS].message
        episodes = await hosts.open(COUNTER + 4)
        await episodes.reply(TURNS)
        episodes.close()
        assert host.NO_TURNS not in learner.context.log.notices

    with_idle_pair(program)


def test_every_node_knows_why_episodes_end_and_no_order_of_counters_is_suspect():
    async def program(learner, worker, hosts):
        for life in (learner, worker):
            assert "environment.max_turns" in life.context.log.notices[endings.AT_LIMIT].fix
        groups = learner.stores.groups
        (group,) = groups.load([groups.sample("newest", None, worker.context.me, 1)[0].id]).values()
        shown = await shown_group(learner.environment, group, 100)
        assert {each.ended_by for each in shown.answers} == {endings.MAX_TURNS}
        for number in range(40):  # as when later groups find room first
            learner.loops.verdicts.record_counter("waiting", number, 40 - number)
        assert not learner.context.trust.counters.is_cherry_picking("waiting")

    with_idle_pair(program)


def tokens_per_s(monkeypatch, tool_turns, token_s):
    """Return the rate of a worker whose engine decodes 32 completions at once, with a round trip of 200 ms to its host."""
    turn = Completion((5,) * 127 + (END_ID,), struct.pack("<128f", *[-0.1] * 128), (Segment(0, 128),), "stop")

    class ConcurrentEngine(EngineScript):
        def __init__(self, *args):
            super().__init__(*args)
            self.ready = replace(self.ready, num_answers=32)
            self.free_at = [0.0] * 32
            self.ends = []

        def takes_s(self, request):
            if not isinstance(request, Generate):
                return super().takes_s(request)
            now = asyncio.get_running_loop().time()
            for _ in range(len(request.prompts) * request.num_answers):
                self.ends.append(max(now, self.free_at[0]) + 128 * token_s)
                heapq.heapreplace(self.free_at, self.ends[-1])
            return self.ends[-1] - now

        def begin(self, request):
            if not isinstance(request, Generate):
                return super().begin(request)
            turns = ((turn,) * request.num_answers,) * len(request.prompts)
            return lambda: Generated(request.id, turns, (request.version,), 0, 128 * token_s)

    async def program(swarm):
        await asyncio.sleep(20 + window_s)
        worker = swarm.places[1].life
        assert worker.stores.groups.outbox.counts.admitted and not worker.stores.groups.outbox.counts.refused
        now = asyncio.get_running_loop().time()
        return 128 * sum(now - window_s < end <= now for end in worker.engine._script.ends) / window_s

    window_s = 24 * 128 * token_s
    monkeypatch.setattr("tests.sim.life.EngineScript", ConcurrentEngine)
    learning = Learning(
        scorers=(0,), tool_turns=tool_turns, max_new_tokens=128, group_size=4, groups_per_step=64, max_in_flight=128
    )
    conditions = Conditions(latency_s=0.1, jitter_s=0.0)
    return play(Scenario(2, 200.0, conditions=conditions, learning=learning, pace=Pace(tool_s=0.1)), program)


@pytest.mark.slow
@pytest.mark.parametrize("token_s", [0.01, pytest.param(0.03, marks=pytest.mark.long)])
def test_a_worker_keeps_most_of_its_rate_while_episodes_wait(monkeypatch, token_s):
    single = tokens_per_s(monkeypatch, 0, token_s)
    with_tools = tokens_per_s(monkeypatch, 4, token_s)
    print(f"{token_s} s a token: {single:.0f} tokens/s with one turn, {with_tools:.0f} with four")
    assert single > 0.95 * 32 / token_s, "the engine must be the limit"
    assert with_tools >= 0.8 * single
