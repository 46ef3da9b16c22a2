"""An installed package adds an environment, and recipes, `p2prl env` and the judge use it by name."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2prl import recipe
from p2prl.cli.main import group
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.messages import scoring_item
from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.records import Completion
from p2prl.runtime.paths import Home
from tests import factories, plugins

DOUBLES = """
class Doubles:
    num_prompts = 50
    def __init__(self, factor=2): self.factor = factor
    def prompt(self, index): return f"{index}+{self.factor}="
    def answer(self, index): return index * self.factor
    def reward(self, index, answer): return float(answer == str(index * self.factor))
"""
RECIPE = f"""
name = "mine"
revision = 5
[model]
source = "builtin:addition"
hash = "{"0" * 64}"
[environment]
name = "my-tasks:doubles"
version = "My_Tasks==1.0"
params = {{ factor = 3 }}
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    site = plugins.install(tmp_path / "site", "My_Tasks", {"my_tasks": DOUBLES}, doubles="my_tasks:Doubles")
    monkeypatch.setenv("PYTHONPATH", str(site))
    return tmp_path / "home"


def test_the_commands_know_it(home: Path, tmp_path: Path) -> None:
    def p2prl(*args: str) -> str:
        done = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(home), "env", *args])
        assert done.exit_code == 0, done.output
        return done.stdout

    shown = json.loads(p2prl("show", "my-tasks:doubles", "--set", "factor=3", "--json"))
    assert (shown["name"], shown["version"], shown["num_prompts"]) == ("my-tasks:doubles", "My_Tasks==1.0", 45)
    assert shown["prompts"][2] | {"said": []} == {
        "index": 2, "prompt": "2+3=", "answer": "6", "reward": 1.0, "answers": ["6"], "said": []
    }  # fmt: skip
    assert shown["parameters"] == ["factor = 2"]
    (tmp_path / "mine.toml").write_text(RECIPE)
    assert json.loads(p2prl("check", str(tmp_path / "mine.toml"), "--json"))["reference"] == 1.0


async def test_a_recipes_judge_uses_it(home: Path) -> None:
    def completion(text: str) -> Completion:
        return factories.completion(*CharTokenizer().encode_prompt(text))

    client = EnvironmentClient(recipe.parse(RECIPE, "mine"), Home.locate(home))
    try:
        assert (await client.start()).environment_version == "My_Tasks==1.0"
        (prompt,) = await client.prompts([4])
        assert prompt.text == "4+3="
        (judged,) = await client.score_items((scoring_item(prompt, [completion("12"), completion("13")]),))
        assert judged.prompt_ok and judged.rewards == (1.0, 0.0)
    finally:
        await client.stop()
