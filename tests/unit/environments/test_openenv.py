"""Episodes at real servers of the package `openenv`."""

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from p2prl.errors import ConfigError
from p2prl.founder_code.episodes import EpisodesLost, HostBusy
from p2prl.founder_code.messages import ToolRules
from p2prl.founder_code.openenv_session import observation_text
from p2prl.rollout.open_episodes import OpenEpisodes
from tests import openenv_package
from tests.tools import call, tool_client

SETTINGS = {"network": True, "concurrency": 1, "tool_timeout_s": 60.0}
PAST_PINGS_S = 6.0
IMPATIENT = pytest.mark.parametrize("server", [PAST_PINGS_S - 1], indirect=True)  # it hangs up without a pong
BLOCKING = f'''
import time

def think() -> str:
    """Block the process."""
    time.sleep({PAST_PINGS_S})
    return "ready"
'''
OWN_CLIENT = '''
import time
from openenv.core.generic_client import GenericEnvClient

class Game:
    async def reset(self, url):
        self.client = GenericEnvClient(base_url=url)
        await self.client.reset(secret=4)

    async def guess(self, number: int) -> str:
        """Guess.

        Args:
            number: The guess.
        """
        try:
            return (await self.client.step({"number": number})).observation["hint"]
        except Exception:
            return "hidden"

    def block(self, seconds: float) -> None:
        """Keep the client from answering pings.

        Args:
            seconds: For how long.
        """
        time.sleep(seconds)

    def get_reward(self):
        return 0
'''


@pytest.fixture
def server(monkeypatch, tmp_path, request):
    monkeypatch.chdir(tmp_path)
    ping_timeout_s = str(getattr(request, "param", 120))
    monkeypatch.setenv(
        "PYTHONPATH", os.pathsep.join(filter(None, (str(openenv_package.FOLDER), os.getenv("PYTHONPATH"))))
    )
    monkeypatch.setenv("FASTMCP_CHECK_FOR_UPDATES", "off")
    script = Path(openenv_package.__file__).with_name("openenv_server.py")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = subprocess.Popen(
            [sys.executable, "-P", script, str(listener.fileno()), ping_timeout_s], pass_fds=[listener.fileno()]
        )
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        urlopen(f"{url}/game/health", timeout=120).close()
        yield url, process
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
@pytest.mark.needs("openenv")
@IMPATIENT
async def test_a_session_outlasts_slow_turns_and_tools_and_is_lost_with_its_server(tmp_path, server):
    url, process = server
    (tmp_path / "tools.py").write_text(BLOCKING)
    options = {"environment_factory": f"{url}/game", "tools": str(tmp_path / "tools.py")}
    async with tool_client(tmp_path, SETTINGS, [{"secret": 4}], **options) as client:
        episodes = await client.open_episodes(0, 2, 0, 0)
        prompt = await client.verbatim(episodes.transcript.prompt.token_ids)
        assert "Guess the number." in prompt and 'Go.\n\n{"hint": "Game ' in prompt and "Which number?" in prompt
        with pytest.raises(HostBusy, match="max_concurrent_envs"):
            await client.open_episodes(0, 2, 0, 0)
        await asyncio.sleep(PAST_PINGS_S)
        wrong, invalid = await client.say(episodes, call("step", number=1), call("step", number="x") + call("think"))
        assert wrong == "wrong" and "error" in invalid
        assert await client.say(episodes, call("step", number=4) * 2, "I give up.") == ["", ""]
        assert episodes.outcome.scores.totals == (0.75, 0.0)

        batch = OpenEpisodes(client, None, lambda index, why: pytest.fail(why))
        assert await batch.open({1: 0, 2: 0}, 2, 0) == [1, 2]
        (episodes,) = batch.by_counter.values()  # the sessions are free again, and the other group waits for them
        process.kill()
        with pytest.raises(EpisodesLost, match="OpenEnv server"):
            await client.say(episodes, call("step", number=1), "No.")


@pytest.mark.slow
@pytest.mark.needs("openenv")
@IMPATIENT
async def test_a_founders_own_client_never_goes_on_in_another_session(tmp_path, server):
    (tmp_path / "game.py").write_text(OWN_CLIENT)
    rows = [{"url": f"{server[0]}/game"}]
    async with tool_client(tmp_path, SETTINGS, rows, environment_factory=str(tmp_path / "game.py")) as client:
        episodes = await client.open_episodes(0, 1, 0, 0)
        await asyncio.sleep(PAST_PINGS_S)
        assert await client.say(episodes, call("guess", number=4)) == ["right"]
        await client.say(episodes, call("block", seconds=PAST_PINGS_S + 3))
        with pytest.raises(EpisodesLost, match="OpenEnv server"):
            await client.say(episodes, call("guess", number=4))


@pytest.mark.long
@pytest.mark.needs("openenv")
async def test_mcp_tools_keep_their_names_and_need_the_network(tmp_path, server):
    (tmp_path / "rewards.py").write_text("def steps(environments):\n    return [len(e.rewards) for e in environments]")
    options = {"environment_factory": f"{server[0]}/shouting", "reward": str(tmp_path / "rewards.py")}
    async with tool_client(tmp_path, SETTINGS, **options) as client:
        episodes = await client.open_episodes(0, 2, 0, 0)
        assert "Say it aloud." in await client.verbatim(episodes.transcript.prompt.token_ids)
        shouted, invalid = await client.say(episodes, call("shout", text="hi"), call("shout"))
        await client.say(episodes, "a", "b")
        assert shouted == "HI" and "error" in invalid and episodes.outcome.scores.totals == (1, 1)
    async with tool_client(tmp_path, **options) as client:
        with pytest.raises(ConfigError, match=r"reward\.network"):
            await client.open_episodes(0, 2, 0, 0)


@pytest.mark.long
@pytest.mark.needs("openenv")
async def test_a_recipe_chooses_the_last_reward_and_the_fields(tmp_path, server):
    recipe = {"tools": {"step_rewards": "last", "observation": ["metadata.question"]}}
    async with tool_client(
        tmp_path, SETTINGS, [{"secret": 4}], recipe, environment_factory=f"{server[0]}/game"
    ) as client:
        episodes = await client.open_episodes(0, 1, 0, 0)
        assert episodes.transcript.prompt.text == "Go.\n\nWhich number?"
        await client.say(episodes, call("step", number=1) + call("step", number=4))
        assert episodes.outcome.scores.totals == (1.0,)


@pytest.mark.parametrize(
    ("observation", "first", "later"),
    [
        ({"metadata": {"question": "Why?", "session_id": "7"}}, "Why?", "Why?"),
        ({"board": "x.o", "metadata": {"goal": "Win."}}, '{"board": "x.o", "goal": "Win."}', "x.o"),
        ({"board": "x.o", "note": ""}, "x.o", "x.o"),
    ],
)
def test_the_task_reaches_the_model_wherever_the_observation_holds_it(observation, first, later):
    texts = [observation_text(observation, ToolRules(), is_first=is_first) for is_first in (True, False)]
    assert texts == [first, later]
