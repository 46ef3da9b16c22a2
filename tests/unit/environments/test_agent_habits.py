"""Agents that were written for other trainers either train rightly, or get advice that helps when it is followed."""

import json
import re
import shlex
from pathlib import Path

import pytest

from p2prl.founder_code.agents.echo import describe_trim
from p2prl.founder_code.episodes import SampledTurn
from p2prl.operations.checks.agent_check import AgentRefused, check_agent
from p2prl.operations.inputs.tool_files import CodeRequest, read_code
from p2prl.operations.reporter import Reporter
from p2prl.recipe.revisions import DEFAULTS
from tests.tools import call, tool_client

HABITS = Path(__file__).parents[2] / "agents" / "habits.py"
THOUGHT = "<think>Hm.</think>\n"


def real_process(test):
    return pytest.mark.slow(pytest.mark.needs("verifiers")(test))  # That package brings openai.


class Warnings(Reporter):
    text = ""

    def warn(self, text):
        self.text += f"{text}\n"


def sampled(client, text):
    """Return the turn as an engine ends it."""
    for stop in client.recipe.sampling.stop:
        if stop in text:
            return SampledTurn(tuple(client.tokenizer.encode_plain(text[: text.index(stop) + len(stop)])))
    return client.turn(text)


async def play(folder, agent, *scripts, row=None, recipe=None, revision=5, file=HABITS):
    """Return the check's warnings, and the rewards of one episode for each script."""
    settings = {"timeout_s": 600, "tool_timeout_s": 120, "network": file != HABITS}
    async with tool_client(folder, settings, [row or {}], recipe, revision, agent=f"{file}:{agent}") as client:
        said = Warnings()
        await check_agent(client, client.recipe.environment.max_turns, said)
        if not scripts:
            return said.text, ()
        episodes = await client.open_episodes(0, len(scripts), 0, 0)
        turns = list(map(iter, scripts))
        while episodes.outcome is None:
            await episodes.reply([sampled(client, next(turns[number])) for number in episodes.transcript.active])
        return said.text, episodes.outcome.scores.totals


def advised(said):
    """Return the first setting that a warning advises, as keys of a recipe."""
    section, key, word = re.search(r"[Ss]et (\w+)\.(\w+)=('.*?'|\w+)", said).groups()
    (value,) = shlex.split(word)
    return {section: {key: value if value.isidentifier() else json.loads(value)}}


@real_process
async def test_an_agent_that_looks_for_a_thought_gets_it(tmp_path):
    scripts = [f"{THOUGHT}4"], ["4"]
    assert await play(tmp_path, "formatted", *scripts) == ("", (1, 0))
    said, rewards = await play(tmp_path, "formatted", *scripts, revision=4)
    assert rewards == (0, 0) and "reasoning_content" in said
    assert await play(tmp_path, "formatted", *scripts, recipe=advised(said), revision=4) == ("", (1, 0))


@real_process
async def test_a_thought_precedes_calls_and_may_be_left_out_of_the_history(tmp_path):
    _, rewards = await play(tmp_path, "forgetful", [THOUGHT + call("define", word="fjord"), "An inlet."])
    assert rewards == (1,)


@real_process
async def test_losing_early_does_not_pay(tmp_path):
    scripts = ["go"] * 8, ["go", "go", "go", "no"]
    said, rewards = await play(tmp_path, "walk", *scripts, row={"move": "go"})
    assert rewards == (4 / 8, 3 / 8)
    _, rewards = await play(tmp_path, "walk", *scripts, row={"move": "go"}, recipe=advised(said))
    assert rewards == (1, 3 / 8)
    said, rewards = await play(tmp_path, "walk", *scripts, row={"move": "go"}, revision=4)
    assert rewards == (0, 3 / 8) and "losing early may pay" in said


@real_process
async def test_an_episode_without_an_end_gains_nothing(tmp_path):
    said, rewards = await play(tmp_path, "endless", ["on"] * 4, ["stop"])
    assert rewards == (0, 1) and "environment.max_turns" in said


@real_process
@pytest.mark.parametrize(
    ("agent", "script"),
    [
        ("search", ["<find>parcel</find> I expect York.", "In Leeds."]),
        ("react", ["Look.\nObservation: a door", "Yes."]),
        ("first_call", [call("define", word="fjord") + call("define", word="bay"), "An inlet."]),
    ],
)
async def test_an_agent_that_trims_a_turn_is_told_a_stop_string(tmp_path, agent, script):
    said, rewards = await play(tmp_path, agent, script)
    assert rewards == (0,)
    said, rewards = await play(tmp_path, agent, script, recipe=advised(said))
    assert rewards == (1,) and "lowest reward" not in said


@real_process
@pytest.mark.parametrize("num_turns", [1, 2])
async def test_a_cache_is_named(tmp_path, num_turns):
    said, _ = await play(tmp_path, "cached", row={"num_turns": num_turns, "cache": True})
    assert "cache=False" in said
    said, rewards = await play(tmp_path, "cached", ["a", "b"], row={"num_turns": num_turns, "cache": False})
    assert rewards == (1,) and "cache" not in said


@real_process
async def test_a_requests_options_are_translated(tmp_path):
    row = {"options": {"chat_template_kwargs": {"enable_thinking": False}, "parallel_tool_calls": False}}
    said, _ = await play(tmp_path, "with_options", row=row)
    assert "--template-option enable_thinking=false" in said and "how to sample" not in said
    recipe = advised(said) | {"model": {"template_options": {"enable_thinking": False}}}
    said, _ = await play(tmp_path, "with_options", row=row, recipe=recipe)
    assert "--template-option" not in said and "parallel" not in said
    with pytest.raises(AgentRefused, match=r"output_type.*docs/tools\.md"):
        await play(tmp_path, "with_options", row={"options": {"tool_choice": "required"}})


@real_process
@pytest.mark.parametrize(("revision", "reward"), [(4, -3), (5, 3)])
async def test_models_are_listed_and_usage_has_its_own_chunk(tmp_path, revision, reward):
    _, rewards = await play(tmp_path, "local_script", ["ab"], revision=revision)
    assert rewards == (reward,)


@pytest.mark.parametrize(
    ("body", "keys"),
    [
        ("return ask().split('</think>')", {"thoughts", "at_limit"}),
        ("return ask('Reason between <think> and </think>.') == 4", {"at_limit"}),
        ("return ask().reasoning_content or '<think>' in ask()", {"at_limit"}),
        ("try: ask()\n    except openai.BadRequestError: return 0.5", set()),
        ("try: ask()\n    except: pass", set()),
        ("with contextlib.suppress(Exception): ask()", set()),
        ("try: ask()\n    except Exception: print(1); raise", {"at_limit"}),
        ("try: ask()\n    except ValueError: return -1", {"at_limit"}),
        ("try: int(json.loads(model.strip()))\n    except Exception: return -1", {"at_limit"}),
    ],
)
def test_an_agent_that_relies_on_released_behaviour_keeps_it(tmp_path, body, keys):
    (tmp_path / "agent.py").write_text(f"def solve(model):\n    {body}\n")
    request = CodeRequest(agent=str(tmp_path / "agent.py"))
    released, new = (read_code(request, "a", Reporter(), DEFAULTS[revision])[1] for revision in (4, 5))
    assert released.keys() == {"agent", "revision"} and new.keys() - released.keys() == keys


@pytest.mark.parametrize(
    ("kept", "rest", "stop"),
    [
        ("<a>1</a>", " more", "</a>"),
        ("<a>1", "</a> more", "</a>"),
        ("Go.", "\nResult: 3", "Result:"),
        ("e4", "\nbut", "\n"),
    ],
)
def test_the_stop_string_follows_from_a_cut(kept, rest, stop):
    echo, turn = ({"role": "assistant", "content": text} for text in (kept, kept + rest))
    assert advised(describe_trim(echo, turn, ["END"])) == {"sampling": {"stop": ["END", stop]}}
    assert not describe_trim(echo | {"content": "other words"}, turn, [])
