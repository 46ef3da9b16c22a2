"""What an agent's crashes, hangs, retries and refused requests cost, in a real reward process."""

import asyncio
import json
import socket
import subprocess
import sys
from pathlib import Path

import httpx2
import psutil
import pytest

from p2prl.environments.messages import ScoringItem
from p2prl.founder_code import endings
from p2prl.founder_code.episodes import RequestRefused, SampledTurn
from tests.tools import tool_client

pytestmark = [pytest.mark.slow, pytest.mark.needs("verifiers")]  # which brings openai
FAULTS = Path(__file__).parents[2] / "agents" / "faults.py"
AGENT = f"{FAULTS}:obey"
HOST = """
import asyncio, pathlib, sys
from tests.tools import tool_client

async def main():
    async with tool_client(pathlib.Path(sys.argv[1]), agent=sys.argv[2]) as client:
        await client.say(await client.open_episodes(0, 1, 0, 0), "sandbox")
        print("waiting", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def play(client, *turns):
    episodes = await client.open_episodes(0, len(turns), 0, 0)
    await client.say(episodes, *turns)
    return episodes.outcome


def process_of(episodes):
    return psutil.Process(episodes._tools._child.pid)


async def closed(client):
    await asyncio.gather(*client._rewards._telling)


async def test_a_crash_or_hang_costs_one_episode_and_leaves_nothing_behind(tmp_path):
    async with tool_client(tmp_path, {"tool_timeout_s": 1, "concurrency": 1}, agent=AGENT) as client:
        witness = await client.open_episodes(0, 1, 0, 0)
        process = process_of(witness)
        before = await client.say(witness, "census")
        outcome = await play(client, "block", "crash", "exit", "wait", "thread", "program", "insist", "3")
        assert outcome.scores.totals == (0,) * 7 + (3,) and not any(outcome.scores.errors)
        assert outcome.endings == (endings.AGENT_FAILURE,) * 7 + (endings.AGENT,)
        (await client.open_episodes(0, 3, 0, 0)).close()  # its worker has left
        await closed(client)
        assert await client.say(witness, "census") == before and not process.children()

        assert (await play(client, "stuck", "2")).scores.totals == (0, 2)
        await client.say(witness, "5")
        await closed(client)
        assert witness.outcome.scores.totals == (5,)
        assert not process.is_running(), "a thread that can't be ended goes with its process, once that is idle"


@pytest.mark.long
def test_a_killed_host_leaves_no_agent_and_no_program(tmp_path):
    with subprocess.Popen(
        [sys.executable, "-c", HOST, tmp_path, AGENT], cwd=FAULTS.parents[2], stdout=subprocess.PIPE
    ) as host:
        host.stdout.readline()
        started = psutil.Process(host.pid).children(recursive=True)
        names = [each.name() for each in started]
        host.kill()
    _, left = psutil.wait_procs(started, timeout=30)
    assert "sleep" in names and all(each.status() == psutil.STATUS_ZOMBIE for each in left)


async def test_a_crash_never_gains_and_an_outage_is_not_scored(tmp_path):
    with socket.socket() as judge:
        judge.bind(("127.0.0.1", 0))
        rows = [{"options": {"judge": f"http://127.0.0.1:{judge.getsockname()[1]}"}}]
        options = {"agent": AGENT, "reward": f"{FAULTS}:length", "recipe": {"tools": {"failure_reward": -2}}}
        async with tool_client(tmp_path, {"network": True}, rows, **options) as client:
            scores = (await play(client, "crash", "-9", "1")).scores
            assert scores.totals == (-7, -7, 2) and "tools.failure_reward" in scores.warning
            scores = (await play(client, "nothing", "-2")).scores
            assert scores.totals == (7, 0) and not scores.warning
            scores = (await play(client, "crash", "crash")).scores
            assert scores.values == ((5, -2),) * 2 and "ValueError" in scores.warning and "faults.py" in scores.warning
            scores = (await play(client, "outage", "1", "5")).scores
            assert scores.totals == (2, 2, 6) and list(map(bool, scores.errors)) == [True, False, False]
            assert (await play(client, "outage", "outage", "5")).scores.is_unscored


async def test_an_agent_gets_every_turn_and_may_catch_the_limit(tmp_path):
    async with tool_client(tmp_path, recipe={"environment": {"max_turns": 2}}, agent=AGENT) as client:
        episodes = await client.open_episodes(0, 5, 0, 0)
        cut = [SampledTurn(client.turn(text).token_ids[:-1], is_cut=True) for text in ("4", "careful", "on")]
        await episodes.reply([*cut, client.turn("on"), client.turn("on")])
        await client.say(episodes, "careful", "on")
        num_tokens = len(cut[1].token_ids)
        scores = episodes.outcome.scores
        assert scores.totals == (4, num_tokens, 0, num_tokens + 1, 0) and not scores.warning
        assert episodes.outcome.endings == (endings.MAX_NEW_TOKENS,) * 3 + (endings.MAX_TURNS,) * 2
        assert (await client.run_reward_code(episodes.transcript.item)).totals == scores.totals
        first_turn_only = ScoringItem(0, (), (client.turn("on").token_ids,))
        assert (await client.run_reward_code(first_turn_only)).totals == (0,)


async def test_a_bad_reward_after_a_limit_is_named(tmp_path):
    async with tool_client(tmp_path, agent=AGENT) as client:
        episodes = await client.open_episodes(0, 1, 0, 0)
        while episodes.outcome is None:
            await client.say(episodes, "text at the limit")
        assert "returned str" in episodes.outcome.scores.warning


async def test_a_retry_gets_the_same_turn_and_a_key_ends_with_its_episode(tmp_path):
    async with tool_client(tmp_path, {"network": True}, agent=AGENT) as client:
        episodes = await client.open_episodes(0, 4, 0, 0)
        address, repeated, *_ = await client.say(episodes, "address", "repeat", "impatient", "after a timeout")
        await client.say(episodes, "1", "2", "3", "on")
        url, key = json.loads(address)
        async with httpx2.AsyncClient(trust_env=False) as http:
            for headers in ({}, {"Authorization": f"Bearer {key}"}):
                assert (await http.post(f"{url}/chat/completions", json={}, headers=headers)).status_code == 401
        await client.say(episodes, "4")
        assert repeated == "repeat" and episodes.outcome.scores.totals == (1, 2, 3, 4)


async def test_an_agents_own_timeout_is_named(tmp_path):
    async with tool_client(tmp_path, agent=AGENT) as client:
        episodes = await client.open_episodes(0, 2, 0, 0)
        await client.say(episodes, "own timeout", "after a timeout")
        await client.say(episodes, *["1"] * len(episodes.transcript.active))
        warning = episodes.outcome.scores.warning
        assert "asyncio.wait_for" in warning and "reward.network" not in warning


async def test_what_can_not_be_trained_on_is_named(tmp_path):
    first = {
        "n=2": {"n": 2},
        "tool_choice": {"tool_choice": "required"},
        "json_object": {"response_format": {"type": "json_object"}},
        "sampling.stop": {"stop": "END"},
        "image_url": {"messages": [{"role": "user", "content": [{"type": "image_url"}]}]},
        "no chat": {"messages": 3},
        "message 1 had 'user: Go": "vary",
    }
    later = {
        "edit": "and then 'user: Stop.'",
        "reword": "message 2 had 'assistant: reword', and then 'assistant: other words'",
        "responses": "OpenAIChatCompletionsModel",
        "text": "returned str",
        "nothing": "returned None",
        "address": "reward.network",
    }
    async with tool_client(tmp_path, rows=[{}, *({"options": each} for each in first.values())], agent=AGENT) as client:
        for index, fact in enumerate(first, 1):
            with pytest.raises(RequestRefused, match=fact):
                await client.open_episodes(index, 2, 0, 0)
        for turn, fact in later.items():
            scores = (await play(client, turn, "1", "2")).scores
            assert fact in scores.warning and scores.totals[1:] == (1, 2)
        episodes = await client.open_episodes(0, 1, 0, 0)
        while episodes.outcome is None:
            await client.say(episodes, "fork")
        assert "Left" in episodes.outcome.scores.warning and "Right" in episodes.outcome.scores.warning
