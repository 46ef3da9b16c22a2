"""`p2prl generate` as a user types it: real children, the built-in model."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2prl.recipe import find, load
from tests.e2e.recipe_files import default_recipe, write_recipe
from tests.plugins import install
from tests.unit.cli.homes import make_home

pytestmark = pytest.mark.timeout(900)  # torch takes long to load on a busy machine


def command(home: Path, *args: str) -> list[str]:
    return [sys.executable, "-m", "p2prl", "--home", str(home), *args]


def p2prl(home: Path, *args: str) -> subprocess.CompletedProcess:
    return subprocess.run(command(home, *args), capture_output=True, text=True, timeout=400, check=False)


@pytest.mark.slow
def test_a_recipes_answers_are_shown_with_what_they_earn(tmp_path: Path) -> None:
    result = p2prl(tmp_path / "home", "generate", "addition", "--count", "2", "--seed", "5")
    assert result.returncode == 0, result.stderr
    assert "transformers on cpu in float32" in result.stderr
    assert result.stdout.count("mean reward") == 3 and " 1.000  right" in result.stdout
    assert "over 16 completions for 2 of 2 prompts" in result.stdout


@pytest.mark.slow
def test_stop_strings_end_answers_and_an_exported_model_answers_too(tmp_path: Path) -> None:
    """One run for both: starting the children takes seconds."""
    home = make_home(tmp_path / "home")
    exported = p2prl(home.state.parent, "export", str(tmp_path / "exported"), "--version", "0")
    assert exported.returncode == 0, exported.stderr
    recipe = write_recipe(tmp_path, {"sampling.stop": ["1", "22"]})
    args = ("generate", recipe, "--json", "--count", "4", "--weights", str(tmp_path / "exported"))
    result = p2prl(home.state.parent, *args)
    assert result.returncode == 0, result.stderr
    found = json.loads(result.stdout)
    assert (found["schema"], found["num_answers"], len(found["groups"])) == (1, 32, 4)
    texts = [answer["turns"][0]["text"] for group in found["groups"] for answer in group["answers"]]
    assert any(text.endswith("1") for text in texts)
    assert not any("1" in text[:-1] or "22" in text[:-1] for text in texts)
    assert all(answer["finish_reason"] == "stop" for group in found["groups"] for answer in group["answers"]
               if answer["turns"][0]["text"].endswith("1"))  # fmt: skip
    assert "would refuse" not in result.stdout
    assert found["reward_mean"] > 0.3, "right answers without a 1 are right all the same"


@pytest.mark.slow
def test_a_trial_says_whether_there_is_something_to_learn(tmp_path: Path) -> None:
    recipe = Path(write_recipe(tmp_path, {"sampling.group_size": 2}))
    result = p2prl(tmp_path / "home", "recipe", "try", str(recipe), "--prompts", "8", "--write", "--json")
    assert result.returncode == 0, result.stderr
    said = json.loads(result.stdout)
    assert said["prompts"] == 8 and "It can learn from them" in said["verdict"]
    assert "sampling.group_size" in [each["key"] for each in said["proposals"]]
    assert load(recipe).sampling.group_size == 8


@pytest.mark.slow
def test_the_proposed_trial_runs_as_printed_and_a_hopeless_one_does_not_advise_to_start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("prompt\n" + "".join(f"{number}+1=\n" for number in range(40)))
    Path("never.py").write_text("def never(completions, **kwargs):\n    return [0.0] * len(completions)\n")
    made = p2prl(
        tmp_path / "home", "recipe", "new", "a", "--from", "addition", "--data", "rows.csv", "--reward", "never.py"
    )
    proposed = next(line for line in made.stdout.splitlines() if " try " in line)
    tried = p2prl(tmp_path / "home", "recipe", *proposed.partition(" recipe ")[2].split(), "--prompts", "4")
    assert tried.returncode == 0, tried.stderr
    assert tried.stdout.endswith("generate a.toml --trust-code\n") and "Start the swarm" not in tried.stdout


@pytest.mark.slow
def test_a_task_that_raises_is_shown_and_no_answer_at_all_is_a_failure(tmp_path: Path) -> None:
    source = (
        "class Odd:\n    def prompt(self, index): return '1+1='\n"
        "    def reward(self, index, answer): raise ValueError('never \\x1b[31m again')\n"
        "class Mute(Odd):\n    def prompt(self, index):\n"
        "        if index: raise ValueError('no prompt')\n        return '1+1='\n"
    )
    site = install(tmp_path / "site", "odd", {"odd": source}, odd="odd:Odd", mute="odd:Mute")
    _, text = find(default_recipe(tmp_path))
    head, _, tail = text.partition("[environment]")
    for name, code in (("odd", 0), ("mute", 1)):
        environment = f'[environment]\nname = "odd:{name}"\nversion = "odd==1.0"\n\n'
        (tmp_path / f"{name}.toml").write_text(head + environment + tail[tail.index("[sampling]") :])
        args = command(tmp_path / "home", "generate", str(tmp_path / f"{name}.toml"), "--count", "1")
        result = subprocess.run(
            ["env", f"PYTHONPATH={site}", *args], capture_output=True, text=True, timeout=400, check=False
        )
        assert result.returncode == code, result.stderr
        if name == "odd":
            assert "the environment raised ValueError: never \\x1b[31m again" in " ".join(result.stdout.split())
        else:
            assert "! " in result.stdout and "no prompt" in result.stdout
            assert "error: no prompt got a completion" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_it_with_its_children(tmp_path: Path, number: int) -> None:
    args = command(tmp_path / "home", "generate", default_recipe(tmp_path), "--count", "1000")
    process = subprocess.Popen(args, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    said = next(line for line in process.stderr if "engine: " in line)
    assert said
    children = psutil.Process(process.pid).children(recursive=True)
    assert children
    process.send_signal(number)
    assert process.wait(120) == 130
    process.stderr.close()
    _, left = psutil.wait_procs(children, timeout=60)
    assert left == []
