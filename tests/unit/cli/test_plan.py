"""`p2prl plan`: for people, for programs, and as a table."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2prl.cli.main import group
from tests.hub_server import make

PAGE = Path(__file__).parents[3] / "docs" / "scaling.md"


def p2prl(home: Path, *args: str) -> tuple[int, str]:
    done = CliRunner().invoke(group, ["--home", str(home), *args])
    return done.exit_code, done.output


def test_the_table_has_the_smallest_cards_that_the_manual_names(tmp_path: Path) -> None:
    code, text = p2prl(tmp_path, "plan", "--table")
    assert code == 0 and text.count("Qwen3 ") == 10
    rows = {cells[1]: cells[2:] for line in text.splitlines() if len(cells := re.split(r" ?\| ?", line)) > 2}
    for size in ("1.7B", "4B", "8B"):
        cells = zip(rows[""], rows[f"Qwen3 {size}, LoRA"], strict=True)
        assert f"{size} with {next(card for card, cell in cells if cell.startswith('all'))}" in PAGE.read_text()
    code, of_recipe = p2prl(tmp_path, "plan", "qwen-five-tasks", "--table")
    assert code == 0 and of_recipe.count("Qwen3 ") == 10 and of_recipe != text


def test_a_plan_adds_up(tmp_path: Path) -> None:
    code, text = p2prl(tmp_path, "plan", "addition", "--json")
    made = json.loads(text)
    assert code == 0 and made["role"] == "full"
    assert 0 < sum(made["learner_memory"].values()) < 2e9
    code, text = p2prl(tmp_path, "plan", "addition")
    assert code == 0 and "together" in text and "learns     yes" in text


def test_an_imagined_gpu_and_a_model_of_another_folder(tmp_path: Path) -> None:
    folder = make(tmp_path / "model")
    code, text = p2prl(tmp_path, "plan", "addition", "--model", f"folder:{folder}", "--gpu-memory", "12GB")
    assert code == 0 and "a GPU with 12.0 GB" in text and "both stay on the GPU" in text


def test_a_card_without_room_for_both_takes_turns(tmp_path: Path) -> None:
    folder = make(tmp_path / "model", hidden_size=2048, intermediate_size=8192, num_hidden_layers=32)
    code, text = p2prl(tmp_path, "plan", "qwen-five-tasks", "--model", f"folder:{folder}", "--gpu-memory", "8GB")
    assert code == 0 and "take turns on the GPU" in text and "both stay" not in text, text


def test_a_plan_for_two_imagined_gpus(tmp_path: Path) -> None:
    words = ("plan", "addition", "--model", f"folder:{make(tmp_path / 'model')}", "--gpu-memory", "24GB")
    code, text = p2prl(tmp_path, *words, "--gpus", "2")
    assert code == 0 and "2 GPUs" in text, text


@pytest.mark.parametrize("size", ["12 bananas", "0", "-1GB", "5MB", "1e9", ""])
def test_no_size_of_a_gpu(tmp_path: Path, size: str) -> None:
    code, text = p2prl(tmp_path, "plan", "addition", "--gpu-memory", size)
    assert code == 2 and "12GB" in text, text
