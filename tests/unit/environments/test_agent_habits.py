"""Agents that were written for other trainers either train rightly, or get advice that helps when it is followed."""

import ast
import asyncio
import json
import re
import shlex
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from p2prl.founder_code.agents.echo import describe_trim
from p2prl.founder_code.agents.loops import Loops, loops_of
from p2prl.founder_code.episodes import SampledTurn
from p2prl.operations.checks.agent_check import AgentRefused, check_agent
from p2prl.operations.inputs.tool_files import CodeRequest, read_code
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from tests import families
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


async def play(folder, agent, *scripts, row=None, recipe=None, file=HABITS, network=False):
    """Return the check's warnings, and the rewards of one episode for each script."""
    settings = {"timeout_s": 600, "tool_timeout_s": 120, "network": network or file != HABITS}
    async with tool_client(folder, settings, [row or {}], recipe, agent=f"{file}:{agent}") as client:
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
    said, rewards = await play(tmp_path, "formatted", *scripts, recipe={"tools": {"thoughts": "apart"}})
    assert rewards == (0, 0) and "reasoning_content" in said
    assert await play(tmp_path, "formatted", *scripts, recipe=advised(said)) == ("", (1, 0))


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
    said, rewards = await play(tmp_path, "walk", *scripts, row={"move": "go"}, recipe={"tools": {"at_limit": "error"}})
    assert rewards == (0, 3 / 8) and "losing early may pay" in said


def default_turns(folder, agent, context=8192, settings=None):
    model = folder / "model"
    families.write(families.Family("", "", "llama", {"max_position_embeddings": context}), model)
    request = RecipeRequest(
        name="game",
        path=folder / "game.toml",
        model=f"folder:{model}",
        agent=agent,
        settings=settings or {},
        is_draft=True,
    )
    return new_recipe(Home.locate(folder / "home"), request, Reporter()).recipe.environment.max_turns


@real_process
@pytest.mark.parametrize(
    ("agent", "scripts", "rewards"),
    [
        ("maze", (["north"] * 8, ["north", "north", "south"], ["up"]), (1, 0.25, -1)),
        ("polite", (["Sorry."] * 10, ["Sorry."] * 9 + ["rude"]), (1, 0)),
    ],
)
async def test_a_game_is_played_to_its_end_by_default(tmp_path, agent, scripts, rewards):
    max_turns = await asyncio.to_thread(default_turns, tmp_path, f"{HABITS}:{agent}")
    assert await play(tmp_path, agent, *scripts, recipe={"environment": {"max_turns": max_turns}}) == ("", rewards)


@real_process
async def test_a_limit_below_a_games_length_is_named_although_its_moves_are_unknown(tmp_path):
    said, _ = await play(tmp_path, "maze")
    assert await play(tmp_path, "maze", ["north"] * 8, recipe=advised(said)) == ("", (1,))


GAME = "for _ in range(ROUNDS): ask(model)"


@real_process
@pytest.mark.parametrize(
    ("body", "context", "settings", "max_turns"),
    [
        ("ask(model)", 8192, {}, 5),
        (GAME, 8192, {}, 13),
        ("while ask(model): pass", 65536, {}, 16),
        ("for _ in range(999): ask(model)", 65536, {}, 32),
        (GAME, 8192, {"environment.max_turns": 3}, 3),
        (GAME, 8192, {"sampling.max_new_tokens": 512}, 8),
        (GAME, 8192, {"environment.max_given_tokens": 4096}, 8),
        (GAME, 1024, {}, 5),
        (f"with suppress(Exception):\n        {GAME}", 8192, {}, 5),
    ],
)
def test_only_a_loop_gets_more_turns_and_only_as_many_as_fit(tmp_path, body, context, settings, max_turns):
    (tmp_path / "agent.py").write_text(f"ROUNDS = 12\ndef solve(model):\n    {body}\n")
    assert default_turns(tmp_path, f"{tmp_path}/agent.py:solve", context, settings) == max_turns


@pytest.mark.parametrize(
    ("body", "loops"),
    [
        ("for cell in range(99): print(cell)", Loops()),
        ("for chunk in ask(model): print(chunk)", Loops()),
        ("for _ in range(1, limit): Player().move()", Loops(rounds=8)),
        ("for _ in 'a', 'b', 'c':\n        for _ in range(4): ask(model)", Loops(rounds=12)),
        ("for _ in range(row['size']): ask(model)", Loops(rounds=1, has_open=True)),
    ],
)
def test_only_the_agents_own_loops_over_the_model_count(body, loops):
    source = (
        "class Player:\n    def move(self): self.client.chat.completions.create()\n"
        "def other(model):\n    while True: ask(model)\n"
        f"def solve(model, limit=9, **row):\n    {body}\n"
    )
    assert loops_of([ast.parse(source)], "solve") == loops


@real_process
async def test_code_that_may_call_a_judge_plays_two_short_episodes(tmp_path):
    calls = []

    class Judge(BaseHTTPRequestHandler):
        def do_POST(self):
            calls.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Judge) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        row = {"url": f"http://127.0.0.1:{server.server_port}"}
        try:
            said, _ = await play(tmp_path, "judged", row=row, recipe={"environment": {"max_turns": 7}}, network=True)
        finally:
            server.shutdown()
    assert len(calls) == 2 * 5
    assert "reward.network" in said and advised(said) == {"sampling": {"stop": ["</search>"]}}
    assert "environment.max_turns=8" in said


@real_process
async def test_a_loop_of_unknown_length_is_named_until_the_founder_gives_it_room(tmp_path):
    said, _ = await play(tmp_path, "endless", recipe={"environment": {"max_turns": 16}}, network=True)
    assert "environment.max_turns" in said
    said, _ = await play(tmp_path, "endless", recipe={"environment": {"max_turns": 20}}, network=True)
    assert "environment.max_turns" not in said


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
    with pytest.raises(AgentRefused, match=r"output_type.*docs/agents\.md"):
        await play(tmp_path, "with_options", row={"options": {"tool_choice": "required"}})


@real_process
async def test_models_are_listed_and_usage_has_its_own_chunk(tmp_path):
    _, rewards = await play(tmp_path, "local_script", ["ab"])
    assert rewards == (3,)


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
def test_an_agent_gets_only_the_keys_that_suit_it(tmp_path, body, keys):
    (tmp_path / "agent.py").write_text(f"def solve(model):\n    {body}\n")
    request = CodeRequest(agent=str(tmp_path / "agent.py"))
    assert read_code(request, "a", Reporter())[1].keys() == {"agent", "revision", *keys}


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
