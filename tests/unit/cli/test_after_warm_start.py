"""What reinforcement learning takes over from a warm start, in `recipe new` and `recipe continue`."""

from pathlib import Path

import pytest
from transformers import AutoTokenizer

from p2prl import recipe as recipes
from p2prl.learner.tried_warm_starts import TriedWarmStart
from p2prl.models.state import state_hash
from p2prl.node.startup.inheritance import inherit
from p2prl.runtime.paths import Home
from p2prl.step_records import Episode
from tests import tiny_model
from tests.unit.cli.homes import add_versions
from tests.unit.cli.test_demonstrations import SOLVED, continued, files, found_from_file, new, sums, trained, write  # noqa: F401
from tests.unit.cli.test_founders_changes import run

pytestmark = pytest.mark.slow
PENALTY = ("--set", "objective.kl_base=0.04")
THINKS = "{% for m in messages %}{{ m.content }} w1 {% endfor %}{% if add_generation_prompt %}<think> {% endif %}"


def test_a_new_penalty_refers_to_the_warm_start_in_every_later_stage():
    trained(*SOLVED)
    home = Home.locate("home")
    for words in (PENALTY, ("--set", "learner.learning_rate=1e-5")):
        recipe, _ = continued(*words)
        assert recipe.kl_reference_step == 1 and recipe.start.step == 3
        inherit(recipe, home)
        state = bytes.fromhex(recipe.parent.reference)
        assert state_hash(home.of(recipe.swarm_id).reference(state)) == state != recipe.start.hash
    assert continued("--set", "objective.kl_reference=base")[0].kl_reference_step == 0


def test_a_stored_run_keeps_the_reference_that_it_had():
    assert new("mine", *SOLVED, *PENALTY, "--set", "learner.surplus=4")[0].kl_reference_step == 1
    path = Path("mine.toml")
    path.write_text("".join(line for line in path.open() if "kl_reference" not in line).replace("0.10.0", "0.9.0"))
    assert b"reference" not in recipes.load(path).canonical()
    parent = found_from_file()
    add_versions(Home.locate("home").of(parent.swarm_id), 2, (1, 2), recipe=parent)
    recipe, _ = continued("--set", "learner.learning_rate=1e-5")
    assert recipe.kl_reference_step == 0


def test_a_corrected_file_is_read_again_only_for_a_new_warm_start():
    parent = trained(*SOLVED)
    write("solved.jsonl", [row | {"completion": "222"} for row in sums(10, 13, "completion")])
    recipe, said = continued("--set", "learner.learning_rate=1e-5")
    assert recipe.warm_start == parent.warm_start and "solved.jsonl has changed" in said
    assert "\u27e6222" in new("copy", "--from", "mine.toml")[1]
    recipe, said = continued("--version", "0")
    assert recipe.warm_start.hash != parent.warm_start.hash and "\u27e6222" in said


def test_a_run_says_that_it_lacks_a_correction(monkeypatch):
    new("mine", *SOLVED)
    write("solved.jsonl", sums(10, 12, "completion"))
    monkeypatch.setattr("p2prl.cli.node.run._Runner.run", lambda *_: None)
    assert "solved.jsonl has changed" in run("run", "mine.toml", "--set", "swarm.host=127.0.0.1")


def test_a_tried_warm_start_is_not_that_of_the_same_weights_with_another_config():
    recipe, _ = new("mine", *SOLVED)
    other = recipe.model_copy(update={"model": recipe.model.model_copy(update={"files": "1" * 64})})
    tried = (TriedWarmStart(Home.locate("home"), each, [Episode((1,), ((2,),))]) for each in (recipe, other))
    assert len({each.weights for each in tried}) == 2


def test_replies_from_a_column_follow_the_corrected_data():
    trained("--data", "rows.jsonl", "--demonstrations", "column:answer")
    write("rows.jsonl", [row | {"answer": "222"} for row in sums(10, 30)])
    assert "\u27e6222" in continued("--version", "0")[1]


@pytest.mark.parametrize(
    ("num_words", "words", "limits"),
    [
        (20, (), range(42, 128)),
        (300, (), range(602, 700)),
        (20, ("--set", "sampling.max_new_tokens=30"), [30]),
        (20, ("--chat-template", THINKS), [1024]),
    ],
)
def test_a_new_recipe_has_room_for_twice_the_longest_reply(num_words, words, limits):
    rows = [{"prompt": f"w{number}", "answer": "w7"} for number in range(20, 50)]
    write("rows.jsonl", rows[:-4])
    write("test.jsonl", rows[-4:])
    thought = "<think> w8 </think> " * (THINKS in words)
    write(
        "solved.jsonl",
        [{"prompt": "w20", "completion": thought + " ".join(["w7"] * count)} for count in (2, num_words, 5000)],
    )
    model = tiny_model.make(Path("tiny"))
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.add_tokens(["<think>", "</think>"] if thought else [])
    tokenizer.save_pretrained(model)
    recipe, _ = new("mine", "--model", f"folder:{model}", *SOLVED, *words)
    assert recipe.sampling.max_new_tokens in limits
