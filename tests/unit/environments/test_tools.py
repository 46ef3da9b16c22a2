"""A founder's tools and environments in the real reward process."""

import asyncio
import json
import runpy
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.api.recipes import _code_options
from p2prl.cli.code_consent import question
from p2prl.config import NodeConfig
from p2prl.environments.spec import Member, Spec, open_environment
from p2prl.errors import ConfigError
from p2prl.founder_code.episodes import EpisodesLost, ProcessLost, SampledTurn, ToolsCrashed
from p2prl.operations.consent import require_consent
from p2prl.operations.document import editable_copy, recipe_of
from p2prl.operations.inputs.renewal import renew_reward_code
from p2prl.operations.inputs.tool_files import CodeRequest, read_code
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from tests.tools import call, tool_client

pytestmark = pytest.mark.slow
SHOP = Path(__file__).parents[3] / "configs" / "examples" / "shop.py"
GAME = '''
import random, secrets

class Counter:
    def reset(self, start, dice="seeded"):
        self.count = start
        return f" {random.random() if dice == 'seeded' else secrets.token_hex()}"

    def add(self, step: int) -> int:
        """Count on.

        Args:
            step: How far.
        """
        self.count += step
        return self.count

    async def get_reward(self):
        return self.count

class Silent:
    def reset(self):
        pass

factories = {"counter": Counter, "silent": Silent}
'''
REWARDS = """
from game import Counter

def messages(prompts, completions, environments):
    assert not isinstance(environments[0], Counter) or prompts[0][-1]["content"].startswith("Go. ")
    return [len(each) + 10 * len(each[0].get("tool_calls", ())) for each in completions]

def is_counter(environments):
    return [isinstance(each, Counter) for each in environments]
"""
FAULTS = '''
import asyncio, os, signal, time
kept = []

def fail(how: str):
    """Fail.

    Args:
        how: In which way.
    """
    if how == "deaf":
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
    if how in ("hang", "deaf"):
        time.sleep(600)
    while how == "leak":
        kept.append(bytes(2**28))
    if how == "raise":
        raise ValueError(f"{os.environ['SEARCH_KEY']} is wrong \\ud800")
    return {"await": lambda: asyncio.sleep(600), "flood": lambda: "x" * 10**7, "die": lambda: os._exit(1)}[how]()

def length(completions):
    return list(map(len, completions))
'''


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"game.py": GAME, "rewards.py": REWARDS, "faults.py": FAULTS}.items():
        Path(name).write_text(text)


async def test_each_episode_has_its_own_instance_and_its_group_one_prompt(tmp_path):
    rows = [{"environment": "counter", "start": 5, "dice": dice} for dice in ("seeded", "own")]
    rows += [{"environment": "silent"}, {"environment": "other"}, {"environment": "counter"}]
    options = {"reward": "rewards.py", "environment_factory": "game.py:factories"}
    async with tool_client(tmp_path, {"concurrency": 1}, rows, **options) as client:
        seeded, again, silent = await asyncio.gather(*(client.open_episodes(row, 2, 7, 0) for row in (0, 0, 2)))
        assert seeded.transcript.prompt == again.transcript.prompt
        assert "How far." in await client.verbatim(seeded.transcript.prompt.token_ids)
        for episodes in (seeded, again):
            assert await client.say(episodes, call("add", step=1) * 2, call("add", step=10)) == ["6\n7", "15"]
        assert await client.say(seeded, "Done.", call("reset")) == ["", "{'error': 'Tool reset not found.'}"]
        assert "unexpected keyword" in (await client.say(seeded, call("add", by=1)))[0]
        assert await client.say(seeded, call("add", step=1)) == [""], "the last turn's calls are not run"
        assert seeded.outcome.scores.values == ((24, 1, 7), (17, 1, 15))
        assert (seeded.outcome.num_calls, seeded.outcome.num_failed_calls) == (5, 2)
        assert (await client.run_reward_code(seeded.transcript.item)).values == seeded.outcome.scores.values

        cut = SampledTurn(client.turn(call("add", step=1)).token_ids[:-1], is_cut=True)
        assert await silent.reply([cut, client.turn("<tool_call>{oops</tool_call>")]) == ((), ())
        assert silent.outcome.scores.values == ((11, 0, None), (1, 0, None)) and silent.outcome.num_failed_calls == 1
        for row, why in ((1, "different prompts"), (3, "one of counter, silent"), (4, "reset raised TypeError")):
            with pytest.raises(EpisodesLost, match=why):
                await client.open_episodes(row, 2, 7, 0)


def test_tools_of_revision_1_are_refused():
    with pytest.raises(ConfigError, match="recipe continue"):
        open_environment(Spec((Member("addition"),), has_tools=True, tools_revision=1))


async def test_a_failing_tool_costs_only_its_own_call(tmp_path, monkeypatch):
    monkeypatch.setenv("SEARCH_KEY", "very-private")
    settings = {"tool_timeout_s": 0.3, "secrets": ("SEARCH_KEY",)}
    async with tool_client(tmp_path, settings, reward="faults.py", tools="faults.py") as client:
        episodes = await client.open_episodes(0, 4, 0, 0)
        hung, awaited, raised, flooded = await client.say(
            episodes, *(call("fail", how=how) for how in ("hang", "await", "raise", "flood"))
        )
        assert hung == awaited and "too long" in hung and "$SEARCH_KEY is wrong" in raised and not flooded
        await client.say(episodes, "a", "b", "c")
        assert episodes.outcome.scores.totals == (3, 3, 3, 1) and episodes.outcome.num_failed_calls == 4


async def test_a_process_that_a_tool_ends_is_replaced(tmp_path):
    settings = {"timeout_s": 3, "tool_timeout_s": 1, "concurrency": 1, "memory": "2GB"}
    async with tool_client(tmp_path, settings, reward="faults.py", tools="faults.py") as client:
        for how, why in (("deaf", "reward.timeout_s"), ("leak", "reward.memory"), ("die", "ended")):
            groups = [await client.open_episodes(0, 1, 0, 0) for _ in range(2)]
            culprit, other = await asyncio.gather(
                *(client.say(each, call("fail", how=how)) for each in groups), return_exceptions=True
            )
            assert type(culprit) is ToolsCrashed and why in str(culprit) and type(other) is ProcessLost
            assert how != "deaf" or not list(tmp_path.rglob("tmp-*")), "a timeout leaves no folder"


async def test_the_example_answers_from_its_database_and_only_reads(tmp_path, capsys):
    Path("shop.py").write_text(SHOP.read_text())
    runpy.run_path("shop.py", run_name="__main__")
    row = json.loads(capsys.readouterr().out.splitlines()[0])
    options = {"reward": "shop.py", "tools": "shop.py", "reward_files": ("shop.sqlite",)}
    statements = ("SELECT price FROM products WHERE name = 'lamp' AND colour = 'red'", "DROP TABLE products")
    async with tool_client(tmp_path, rows=[row], **options) as client:
        episodes = await client.open_episodes(0, 2, 0, 0)
        found, refused = await client.say(episodes, *(call("query", sql=sql) for sql in statements))
        await client.say(episodes, found, refused)
        assert "not authorized" in refused and episodes.outcome.scores.totals == (1, 0)


async def test_a_scripts_tools_and_environment_travel_as_source(tmp_path):
    greeting = "Hello"

    def greet() -> str:
        """Greet."""
        return greeting

    class Door:
        def reset(self, **row):
            self.is_open = False

        def push(self) -> None:
            """Open the door."""
            self.is_open = True

        def get_reward(self):
            return self.is_open

    code = _code_options((), [greet], Door, Path("door_rewards.py"))
    async with tool_client(tmp_path, **vars(code)) as client:
        episodes = await client.open_episodes(0, 2, 0, 0)
        assert await client.say(episodes, call("greet"), call("push")) == ["Hello", "None"]
        await client.say(episodes, "a", "b")
        assert episodes.outcome.scores.totals == (0, 1)


async def test_a_tool_without_type_hints_is_named(tmp_path):
    Path("faults.py").write_text(FAULTS.replace("how: str", "how"))
    async with tool_client(tmp_path, reward="faults.py", tools="faults.py") as client:
        with pytest.raises(ConfigError, match=r"fail can't be a tool.*type hint"):
            await client.open_episodes(0, 2, 0, 0)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"tools": "faults.py"}, "need a reward"),
        ({"tools": "absent.py", "reward": "faults.py"}, "no file absent.py"),
        ({"tools": "faults.py:fial", "reward": "faults.py"}, "does not define 'fial'"),
        ({"tools": "game.py", "reward": "faults.py"}, "--environment-factory game.py:CLASS"),
        ({"tools": "faults.py", "reward": "rewards.py"}, "takes `environments`"),
        ({"environment_factory": "game.py"}, "name one class"),
        ({"environment_factory": "game.py:Silent"}, "no method get_reward"),
        ({"environment_factory": "train.jsonl"}, "belongs to --data"),
    ],
)
def test_wrong_options_say_what_to_do(options, why):
    with pytest.raises(ConfigError, match=why):
        read_code(CodeRequest(**options), "test", Reporter())


def test_one_consent_covers_the_tools_and_an_edit_needs_it_again(tmp_path):
    home = Home.locate(tmp_path / "home")
    Path("helper.py").write_text("LIMIT = 3")
    Path("faults.py").write_text(f"import helper{FAULTS}")
    request = CodeRequest(reward="rewards.py", tools="faults.py", environment_factory="game.py:Counter")
    file, tools = read_code(request, "test", Reporter())
    assert sorted(file.bundle.files) == ["faults.py", "game.py", "helper.py", "rewards.py"]
    _, document = editable_copy(recipes.find("addition"))
    document.update(reward=file.section(home, tmp_path, True, Reporter()), tools=tools)
    before = recipe_of(document, "test")
    assert "Strangers choose" in question(before, file.bundle, tmp_path, NodeConfig())

    Path("test.toml").touch()
    Path("helper.py").write_text("LIMIT = 4")
    with pytest.raises(ConfigError, match=r"helper\.py was changed"):
        require_consent(home, before, "test.toml", True, Reporter())
    renew_reward_code(home, document, before, tmp_path, Reporter())
    after = recipe_of(document, "test")
    assert after.reward.hash != before.reward.hash and after.tools == before.tools
    assert after.reward.functions == ("messages", "is_counter", "Counter")


def test_a_tools_file_gives_the_same_bundle_however_it_was_saved():
    request = CodeRequest(reward="rewards.py", tools="faults.py", environment_factory="game.py:Counter")
    usual = read_code(request, "test", Reporter())[0].hash
    Path("faults.py").write_text(FAULTS, "utf-8-sig", newline="\r\n")
    assert read_code(request, "test", Reporter())[0].hash == usual
