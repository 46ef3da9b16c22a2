"""Episodes at real servers of the package `openenv`. It conflicts with verifiers, so it is not among the extras."""

import contextlib
import socket
import threading

import pytest
import uvicorn

from p2prl.errors import ConfigError
from p2prl.founder_code.episodes import EpisodesLost, HostBusy
from p2prl.rollout.open_episodes import OpenEpisodes
from tests.tools import call, tool_client

server = pytest.importorskip("openenv.core.env_server")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]
SETTINGS = {"network": True, "concurrency": 1}


class Guess(server.Action):
    """Guess the number."""

    number: int


class Hint(server.Observation):
    hint: str


class Game(server.Environment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = server.State()

    def reset(self, seed=None, episode_id=None, secret=0, **row):
        self.secret = secret
        return Hint(hint=f"Game {seed}")

    def step(self, action, **options):
        is_right = action.number == self.secret
        return Hint(hint="right" if is_right else "wrong", reward=1.0 if is_right else -0.25, done=is_right)


class Shouting(server.MCPEnvironment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = server.State()

    def __init__(self):
        tools = pytest.importorskip("fastmcp").FastMCP("shouting")

        @tools.tool
        def shout(text: str) -> str:
            """Say it aloud."""
            return text.upper()

        super().__init__(tools)

    def reset(self, **row):
        return server.Observation()

    def _step_impl(self, action, **options):
        return server.Observation()


@contextlib.contextmanager
def serving(*classes):
    running = uvicorn.Server(
        uvicorn.Config(server.create_fastapi_app(*classes, max_concurrent_envs=2), log_level="error")
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=running.run, args=([listener],))
        thread.start()

        def stop():
            running.should_exit = True
            thread.join()

        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}", stop
        finally:
            stop()


async def test_a_servers_action_is_a_tool_and_its_rewards_are_summed(tmp_path):
    with serving(Game, Guess, Hint) as (url, stop):
        async with tool_client(tmp_path, SETTINGS, [{"secret": 4}], environment_factory=url) as client:
            episodes = await client.open_episodes(0, 2, 0, 0)
            prompt = await client.verbatim(episodes.transcript.prompt.token_ids)
            assert "Guess the number." in prompt and "Go.\n\nGame " in prompt
            with pytest.raises(HostBusy, match="max_concurrent_envs"):
                await client.open_episodes(0, 2, 0, 0)
            wrong, invalid = await client.say(episodes, call("step", number=1), call("step", number="x"))
            assert wrong == "wrong" and "error" in invalid
            assert await client.say(episodes, call("step", number=4) * 2, "I give up.") == ["", ""]
            assert episodes.outcome.scores.totals == (0.75, 0.0)

            batch = OpenEpisodes(client, None, lambda index, why: pytest.fail(why))
            assert await batch.open({1: 0, 2: 0}, 2, 0) == [1, 2]
            (episodes,) = batch.by_counter.values()  # the sessions are free again, and the other group waits for them
            stop()
            with pytest.raises(EpisodesLost, match="OpenEnv server"):
                await client.say(episodes, call("step", number=1), "No.")


async def test_mcp_tools_keep_their_names_and_need_the_network(tmp_path):
    (tmp_path / "rewards.py").write_text("def steps(environments):\n    return [len(e.rewards) for e in environments]")
    with serving(Shouting, server.CallToolAction, server.CallToolObservation) as (url, _):
        options = {"environment_factory": url, "reward": str(tmp_path / "rewards.py")}
        async with tool_client(tmp_path, SETTINGS, **options) as client:
            episodes = await client.open_episodes(0, 2, 0, 0)
            assert "Say it aloud." in await client.verbatim(episodes.transcript.prompt.token_ids)
            shouted, invalid = await client.say(episodes, call("shout", text="hi"), call("shout"))
            await client.say(episodes, "a", "b")
            assert shouted == "HI" and "error" in invalid and episodes.outcome.scores.totals == (1, 1)
        async with tool_client(tmp_path, **options) as client:
            with pytest.raises(ConfigError, match=r"reward\.network"):
                await client.open_episodes(0, 2, 0, 0)
