"""An episode's state is its own and stays alive, its calls have their own limits, and it says why it ended."""

import asyncio
from pathlib import Path

import psutil
import pytest

from p2prl.errors import ConfigError
from p2prl.founder_code import endings
from p2prl.founder_code.episodes import EpisodesLost, SampledTurn, ToolsCrashed
from tests.tools import call, tool_client

pytestmark = pytest.mark.slow
GAMES = '''
import asyncio, random, sqlite3, tempfile
import numpy

class Notes:
    def reset(self):
        return f" Your folder is {tempfile.mkdtemp()}."

class Dice:
    def __init__(self):
        self.own = random.Random()
        self.generator = numpy.random.default_rng()

    def reset(self):
        return f" {self.own.random()} {self.generator.random()}"

    def roll(self) -> str:
        """Roll."""
        return f"{random.random()} {numpy.random.random()}"

class Clock:
    async def reset(self):
        self.has_ticked = False
        asyncio.get_running_loop().call_later(0.05, setattr, self, "has_ticked", True)

    def get_reward(self):
        return self.has_ticked

class Riddle:
    def reset(self):
        self.heard = []

    def give_up(self) -> str:
        """Stop."""
        self.episode_over = True
        return "It was a piano."

    def hints(self, count: int) -> list:
        """Get hints.

        Args:
            count: How many.
        """
        database = sqlite3.connect(":memory:")
        database.row_factory = sqlite3.Row
        return database.execute("SELECT 1 AS keys").fetchall() * count

    def get_user_reply(self, text):
        self.heard.append(text[0])
        return None if text == "piano" else f"Not {text}."

    def get_reward(self):
        return len(self.heard)

THE_ONLY = Dice()
games = {"notes": Notes, "dice": Dice, "clock": Clock, "riddle": Riddle, "same": lambda: THE_ONLY}

def keys(completions):
    lists = [[each["content"] for each in chat if isinstance(each["content"], list)] for chat in completions]
    return [sum(row["keys"] for rows in found for row in rows) for found in lists]
'''
PROGRAMS = '''
import asyncio, multiprocessing, os, subprocess, sys, tempfile, time, urllib.request

def _note(pid):
    with open("pids", "a") as file:
        print(pid, file=file)

async def _wait_for_program():
    program = await asyncio.create_subprocess_exec("sleep", "600")
    _note(program.pid)
    await program.wait()

def work(how: str):
    """Work.

    Args:
        how: In which way.
    """
    if how == "slowly":
        time.sleep(0.25)
    elif how == "shell":
        with subprocess.Popen("sleep 600 & echo $! >> pids; wait", shell=True) as program:
            program.wait()
    elif how == "fork":
        process = multiprocessing.Process(target=time.sleep, args=(600,))
        process.start()
        _note(process.pid)
        process.join()
    elif how == "async":
        return _wait_for_program()
    elif how == "memory":
        hog = "import time; block = b'x' * 150_000_000; time.sleep(600)"
        programs = [subprocess.Popen([sys.executable, "-c", hog], start_new_session=True) for _ in range(4)]
        [_note(each.pid) for each in programs]
        time.sleep(600)
    elif how == "files":
        with open(os.path.join(tempfile.mkdtemp(), "big"), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, 500_000_000)
        time.sleep(600)
    elif how == "online":
        urllib.request.urlopen("http://127.0.0.1:1/")
    return "done"

def length(completions):
    return list(map(len, completions))
'''
STATE = '''
import dataclasses, random
import numpy

@dataclasses.dataclass(slots=True)
class Duel:
    episode_over: bool = False
    mine: random.Random = dataclasses.field(default_factory=random.Random)
    yours: random.Random = dataclasses.field(default_factory=random.Random)
    old: numpy.random.RandomState = dataclasses.field(default_factory=numpy.random.RandomState)

    def reset(self):
        return f" Drawn: {self.mine.random()} {self.yours.random()} {random.random()} {self.old.rand()} and"

    def strike(self, is_last: bool) -> str:
        """Strike.

        Args:
            is_last: Whether to stop.
        """
        self.episode_over |= is_last
        return "hit"

    def get_reward(self):
        return 1

class Asking(Duel):
    def episode_over(self) -> bool:
        """Tell whether the duel is over."""
        return False

THE_ONLY = Duel()

def same():
    return THE_ONLY
'''
NAMES = ("notes", "dice", "clock", "riddle", "same")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("games.py").write_text(GAMES)
    Path("programs.py").write_text(PROGRAMS)
    Path("state.py").write_text(STATE)


def games(folder):
    rows = [{"environment": name} for name in NAMES]
    return tool_client(folder, rows=rows, reward="games.py:keys", environment_factory="games.py:games")


async def until_programs_have_ended(folder, count):
    pids = [int(pid) for path in folder.rglob("pids") for pid in path.read_text().split()]
    assert len(pids) == count
    async with asyncio.timeout(30):
        while any(each.pid in pids and each.info["status"] != "zombie" for each in psutil.process_iter(["status"])):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_episodes_share_no_folder_or_object_and_their_tasks_run_between_turns(tmp_path):
    async with games(tmp_path) as client:
        for name, why in (("notes", "different prompts"), ("same", "the same object")):
            with pytest.raises(EpisodesLost, match=why):
                await client.open_episodes(NAMES.index(name), 2, 0, 0)
        dice = [await client.open_episodes(NAMES.index("dice"), 2, seed, 0) for seed in (1, 1, 2)]
        assert dice[0].transcript.prompt == dice[1].transcript.prompt != dice[2].transcript.prompt
        rolls = [await client.say(each, call("roll"), call("roll")) for each in dice]
        assert rolls[0] == rolls[1] != rolls[2] and rolls[0][0] != rolls[0][1]

        clock = await client.open_episodes(NAMES.index("clock"), 1, 0, 0)
        await asyncio.sleep(1)  # the model's turn
        await client.say(clock, "Done.")
        assert clock.outcome.scores.totals == (1,)


async def test_an_environment_answers_as_a_user_and_every_episode_says_why_it_ended(tmp_path):
    async with games(tmp_path) as client:
        for _ in range(2):  # the second group has the instances of the first
            episodes = await client.open_episodes(NAMES.index("riddle"), 6, 0, 0)
            assert "get_user_reply" not in await client.verbatim(episodes.transcript.prompt.token_ids)
            texts = ("harp", "drum", call("hints", count=2), call("give_up"), call("hints", count=500))
            replies = await episodes.reply([*map(client.turn, texts), SampledTurn((5,), is_cut=True)])
            assert await client.verbatim(replies[0]) == "user: Not harp.<end>assistant: "
            assert await client.say(episodes, "piano", "lute", "piano") == ["", "Not lute.", ""]
            assert [await client.say(episodes, text) for text in ("oboe", "tuba")] == [["Not oboe."], [""]]
            outcome = episodes.outcome
            assert outcome.scores.values == ((0, 2), (0, 4), (2, 1), (0, 0), (0, 0), (0, 0))
            assert outcome.endings == (
                endings.ANSWER,
                endings.MAX_TURNS,
                endings.ANSWER,
                endings.ENVIRONMENT,
                endings.MAX_GIVEN_TOKENS,
                endings.MAX_NEW_TOKENS,
            )
            assert (outcome.num_calls, outcome.num_failed_calls) == (3, 1)

        with pytest.raises(EpisodesLost, match="get_user_reply raised IndexError"):
            await client.say(await client.open_episodes(NAMES.index("riddle"), 1, 0, 0), "")


async def test_each_call_has_its_own_time_limit_and_takes_its_programs_with_it(tmp_path):
    settings = {"timeout_s": 3.0, "tool_timeout_s": 1.5}
    async with tool_client(tmp_path, settings, reward="programs.py", tools="programs.py") as client:
        episodes = await client.open_episodes(0, 16, 0, 0)
        assert await client.say(episodes, *[call("work", how="slowly")] * 16) == ["done"] * 16

        episodes = await client.open_episodes(0, 3, 0, 0)
        results = await client.say(episodes, *(call("work", how=how) for how in ("shell", "fork", "async")))
        assert all("took too long" in result for result in results)
        await until_programs_have_ended(tmp_path, 3)
        await client.say(episodes, "a", "b", "c")
        assert "reward.tool_timeout_s" in episodes.outcome.failure


async def test_the_memory_limit_covers_programs_and_temporary_files_and_both_go_with_their_process(tmp_path):
    settings = {"memory": "500MB", "tool_timeout_s": 120.0}
    async with tool_client(tmp_path, settings, reward="programs.py", tools="programs.py") as client:
        for how in ("memory", "files"):
            with pytest.raises(ToolsCrashed, match=r"reward\.memory"):
                await client.say(await client.open_episodes(0, 1, 0, 0), call("work", how=how))
        await until_programs_have_ended(tmp_path, 4)
        assert not list(tmp_path.rglob("tmp-*"))


@pytest.mark.needs("confinement")
async def test_a_tool_without_network_is_told_the_setting(tmp_path):
    async with tool_client(tmp_path, reward="programs.py", tools="programs.py") as client:
        episodes = await client.open_episodes(0, 1, 0, 0)
        await client.say(episodes, call("work", how="online"))
        await client.say(episodes, "I guess.")
    assert episodes.outcome.failure.startswith("work raised") and "reward.network" in episodes.outcome.failure
    assert "reward.network" in episodes.outcome.scores.warning, "also for a tool that catches the error"


async def test_an_instance_with_slots_begins_anew_and_its_generators_are_independent(tmp_path):
    async with tool_client(tmp_path, environment_factory="state.py:Duel") as client:
        for _ in range(2):  # the second group has the instances of the first
            episodes = await client.open_episodes(0, 2, 0, 0)
            prompt = await client.verbatim(episodes.transcript.prompt.token_ids)
            assert len(set(prompt.partition("Drawn:")[2].split()[:4])) == 4
            assert await client.say(episodes, *[call("strike", is_last=False)] * 2) == ["hit"] * 2
            await client.say(episodes, *[call("strike", is_last=True)] * 2)
            assert episodes.outcome.endings == (endings.ENVIRONMENT,) * 2


async def test_two_groups_never_share_an_instance(tmp_path):
    async with tool_client(tmp_path, {"concurrency": 1}, environment_factory="state.py:same") as client:
        await client.open_episodes(0, 1, 0, 0)
        with pytest.raises(EpisodesLost, match="the same object"):
            await client.open_episodes(0, 1, 1, 0)


async def test_episode_over_as_a_method_is_refused(tmp_path):
    async with tool_client(tmp_path, environment_factory="state.py:Asking") as client:
        with pytest.raises(ConfigError, match="episode_over is a method"):
            await client.open_episodes(0, 1, 0, 0)
