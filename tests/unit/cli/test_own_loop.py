"""The commands and `make_recipe` with an agent that has its own loop."""

import json
import re
from pathlib import Path

import pytest

from p2prl import config, make_recipe, recipe
from p2prl.cli.code_consent import question
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.operations.inputs.tool_files import CodeRequest, read_code
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from tests import families
from tests.unit.cli import test_own_data

pytestmark = [pytest.mark.slow, pytest.mark.needs("verifiers")]  # which brings openai
MANUAL = (Path(__file__).parents[3] / "docs" / "agents.md").read_text()
AGENT = re.search(r"# agent.py\n(.*?)```", MANUAL, re.DOTALL)[1]
NEW = "recipe new quiz --model folder:model --data rows.jsonl --agent agent.py --no-try --set sampling.max_new_tokens=2"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    families.write(families.Family("", "", "llama", {"max_position_embeddings": 1024}), tmp_path / "model")
    Path("agent.py").write_text(AGENT)
    Path("rows.jsonl").write_text("\n".join(json.dumps({"question": f"{n}+1?", "answer": n + 1}) for n in range(40)))


def p2prl(line):
    return test_own_data.p2prl(Path.cwd(), *line.split())


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_manuals_agent_is_accepted_and_evaluated():
    Path("agent.py").write_text(AGENT.replace("model.name", "model.name, temperature=0.2"))
    made = p2prl(NEW)
    assert made.exit_code == 0 and "temperature" in made.output and "+1?" in made.output and "(solve 0)" in made.output
    scored = json.loads(p2prl("eval quiz.toml --trust-code --limit 1 --greedy --engine transformers --json").stdout)
    assert scored["ended_by"] == {"sampling.max_new_tokens": 8}


def test_an_agent_that_forgets_its_history_gets_no_recipe():
    Path("agent.py").write_text(AGENT.replace("messages=messages", "messages=messages[-1:]"))
    refused = p2prl(NEW)
    assert refused.exit_code and "+1?', and then 'user: " in f"{refused.output}{refused.exception}"
    assert not Path("quiz.toml").exists()


@pytest.mark.parametrize(
    ("options", "fact"),
    [
        ({"agent": "agent.py:absent"}, "absent"),
        ({"agent": "rows.jsonl"}, "--data"),
        ({"agent": "agent.py", "tools": "agent.py"}, "--tools"),
    ],
)
def test_wrong_options_are_named(options, fact):
    with pytest.raises(ConfigError, match=fact):
        read_code(CodeRequest(**options), "quiz", Reporter())


async def greet(model):
    await model.client().chat.completions.create(model=model.name, messages=[{"role": "user", "content": "Hello."}])
    return 1.0


def test_a_function_becomes_a_recipe_whose_consent_names_the_risk(tmp_path):
    home = Home.locate(tmp_path / "home")
    made = recipe.load(make_recipe("hello", model=Path("model"), agent=greet, trust_code=False, home=tmp_path / "home"))
    assert (made.tools.agent, made.reward.functions, made.reward.packages) == ("greet", ("greet",), ("openai",))
    assert "may execute" in question(made, *consent.unpack(made, home), config.load(home.config_file, {})[0])
