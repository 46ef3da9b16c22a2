"""`p2prl recipe new`: the questions in a terminal, and a recipe that the expected computers can train."""

import os
import pty
import select
import sys
from pathlib import Path

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.cli.recipe.plan import fit_text
from p2prl.errors import ConfigError
from p2prl.models.shape import MODELS
from p2prl.operations.defaults.gpus import fit, parse_gpus


def typed(folder: Path, *answers: str) -> tuple[int, str]:
    """Answer each question of `p2prl recipe new` in a terminal. Returns the exit code and the screen."""
    process, terminal = pty.fork()
    if process == 0:
        os.chdir(folder)
        os.execv(sys.executable, [sys.executable, "-m", "p2prl", "--home", str(folder), "recipe", "new", "--no-try"])
    screen, left = "", list(answers)
    while True:
        try:
            assert select.select([terminal], [], [], 150)[0], screen
            screen += os.read(terminal, 65536).decode("utf-8", "replace")
        except OSError:  # the process has ended
            return os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), screen
        if screen.endswith("]: "):
            os.write(terminal, left.pop(0).encode() + b"\n")


@pytest.mark.slow
def test_it_asks_in_a_terminal_and_explains_wrong_answers(tmp_path: Path) -> None:
    code, screen = typed(tmp_path, "no:such", "7", "4", "potato", "2x cpu, RTX 3060", "Bad Name", "sums")
    assert code == 0, screen
    for said in (
        "no:such",
        "from 1 to 4",
        "is not a known GPU",
        "small letters",
        "1 x RTX 3060 (12GB): generates rollouts",
        "Wrote sums",
    ):
        assert said in screen
    assert "last digit first" in recipe.title_of((tmp_path / "sums.toml").read_text())
    assert recipe.load(tmp_path / "sums.toml").model == recipe.find("addition")[0].model


def test_ctrl_c_says_that_nothing_was_written(tmp_path: Path) -> None:
    code, screen = typed(tmp_path, "\x03")
    assert code == 130
    assert "Nothing was written" in screen
    assert "Traceback" not in screen


@pytest.mark.parametrize(
    ("model", "cards", "training", "is_quantised", "says"),
    [
        ("Qwen3 0.6B", "RTX 3060, cpu", "full", False, "1 x no GPU: generates rollouts"),
        ("Qwen3 1.7B", "2x 8GB", "lora", False, "2 x 8GB: generates rollouts and can train"),
        ("Qwen3 4B", "4090, 4060", "lora", False, "1 x 4060 (8GB): generates rollouts\n  Only one"),
        ("Qwen3 4B", "8GB", "lora", True, "--install 4bit"),
    ],
)
def test_the_way_to_train_fits_the_computers(
    model: str, cards: str, training: str, is_quantised: bool, says: str
) -> None:
    found = fit(plain_recipe("qwen-five-tasks")[0], MODELS[model], parse_gpus(cards))
    assert (found.changes.get("training", "full"), found.is_quantised) == (training, is_quantised)
    assert says in fit_text(found)


def test_computers_that_are_too_small_are_told_what_would_do() -> None:
    with pytest.raises(ConfigError, match="a GPU with 16 GB can"):
        fit(plain_recipe("qwen-five-tasks")[0], MODELS["Qwen3 8B"], parse_gpus("2x 8GB, cpu"))


@pytest.mark.parametrize("words", ["", "0x cpu", "9999x cpu", "potato", "-3GB", ",".join(["cpu"] * 17)])
def test_impossible_computers_are_refused(words: str) -> None:
    with pytest.raises(ConfigError, match=r"Write|write"):
        parse_gpus(words)
