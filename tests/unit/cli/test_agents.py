"""What `recipe new`, `generate`, `eval` and `chat` say and do for a recipe with tools."""

import asyncio
import contextlib
import json
from pathlib import Path

import pytest

from p2prl.cli.model.chat import _talk
from p2prl.operations.runs.tool_chat import ToolChat
from p2prl.records import Completion, Segment
from p2prl.rollout.messages import Generated
from tests import factories, families
from tests.tools import call, tool_client
from tests.unit.cli import test_own_data

pytestmark = pytest.mark.slow
GAME = '''
class Ladder:
    def reset(self, rung=0):
        self.rung = rung
        return " Up."

    def climb(self) -> list:
        """Go up."""
        self.rung += 1
        self.episode_over = self.rung == 3
        return [self.rung]

    def get_reward(self):
        return self.rung
'''


@pytest.fixture(autouse=True)
def game(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("game.py").write_text(GAME)


def p2prl(line):
    return test_own_data.p2prl(Path.cwd(), *line.split())


def test_the_commands_name_the_limits_and_refuse_what_no_worker_can_run(tmp_path):
    families.write(families.Family("", "", "llama", {"max_position_embeddings": 1024}), tmp_path / "model")
    Path("rows.jsonl").write_text("\n".join(json.dumps({"prompt": "Climb.", "rung": rung}) for rung in range(40)))
    new = "recipe new ladder --model folder:model --data rows.jsonl --environment-factory game.py --no-try --no-trust-code"
    refused = p2prl(f"{new} --set sampling.max_new_tokens=200")
    assert refused.exit_code and "may have 1256 tokens" in f"{refused.output}{refused.exception}"
    said = p2prl(f"{new} --set sampling.max_new_tokens=1 --set sampling.group_size=4").output
    for fact in ("up to 5 turns", "knows no tools", "one seed", "a tool's list", "without its tools"):
        assert fact in said
    assert "too few rows" not in said and 'needs = "0.10.0"' in Path("ladder.toml").read_text()

    said = p2prl("generate ladder.toml --trust-code --count 1 --engine transformers").output
    assert "ended by sampling.max_new_tokens" in " ".join(said.split())
    assert "calls no tool" not in said and "raise sampling.max_new_tokens" in said
    scored = json.loads(p2prl("eval ladder.toml --limit 1 --greedy --engine transformers --json").stdout)
    assert scored["ended_by"] == {"sampling.max_new_tokens": 4}  # one whole group
    assert ["never varies" in warning for warning in scored["warnings"]] == [False, True]


def test_a_chat_runs_the_models_calls(tmp_path, monkeypatch, capsys):
    class Engine:
        alive = True

        async def generate(self, version, prompts, num_answers, seed, images):
            asked.append(client.tokenizer.decode_verbatim(prompts[0]))
            tokens = client.turn(next(turns)).token_ids
            return Generated(0, ((Completion(tokens, b"", (Segment(0, len(tokens)),), "stop"),),), (version,), 1, 0.1)

    def type_line(prompt):
        if not lines:
            raise EOFError
        return lines.pop(0)

    asked, lines = [], ["Go.", "Again.", "", "Anew.", "On.", "To the top.", "Once more."]
    turns = iter([call("climb"), "There."] * 4 + [call("climb"), call("climb"), "There."])
    monkeypatch.setattr("builtins.input", type_line)
    with asyncio.Runner() as runner:
        stack = contextlib.AsyncExitStack()
        client = runner.run(stack.enter_async_context(tool_client(tmp_path, environment_factory="game.py")))
        tools = ToolChat(client, client.tokenizer)
        _talk(runner, Engine(), client.tokenizer, factories.version(3), tools=tools, max_turns=4)
        runner.run(stack.aclose())
    assert "Go up." in asked[0] and "user: Go. Up." in asked[0] and "<tool_response>[1]" in asked[1]
    results = [line for line in capsys.readouterr().out.splitlines() if line.startswith("environment: [")]
    assert results == [f"environment: [{rung}]" for rung in (1, 2, 1, 2, 3, 1)], "the third rung ends the episode"
