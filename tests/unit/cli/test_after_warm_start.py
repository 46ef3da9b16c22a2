"""What reinforcement learning takes over from a warm start, in `recipe new` and `recipe continue`."""

from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.models.state import state_hash
from p2prl.node.startup.inheritance import inherit
from p2prl.runtime.paths import Home
from tests.unit.cli.homes import add_versions
from tests.unit.cli.test_demonstrations import SOLVED, continued, files, found_from_file, new, sums, trained, write  # noqa: F401

pytestmark = pytest.mark.slow
PENALTY = ("--set", "objective.kl_base=0.04")


def test_a_new_penalty_refers_to_the_warm_start_in_every_later_stage():
    assert trained(*SOLVED).needs == "0.9.0"
    home = Home.locate("home")
    for words in (PENALTY, ("--set", "learner.learning_rate=1e-5")):
        recipe, _ = continued(*words)
        assert recipe.kl_reference_step == 1 and recipe.needs == "0.10.0" and recipe.start.step == 3
        inherit(recipe, home)
        state = bytes.fromhex(recipe.parent.reference)
        assert state_hash(home.of(recipe.swarm_id).reference(state)) == state != recipe.start.hash
    assert continued("--set", "objective.kl_reference=base")[0].kl_reference_step == 0


def test_a_stored_run_keeps_the_reference_that_it_had():
    assert new("mine", *SOLVED, *PENALTY)[0].kl_reference_step == 1
    path = Path("mine.toml")
    path.write_text("".join(line for line in path.open() if "kl_reference" not in line).replace("0.10.0", "0.9.0"))
    assert b"reference" not in recipes.load(path).canonical()
    parent = found_from_file()
    add_versions(Home.locate("home").of(parent.swarm_id), 2, (1, 2), recipe=parent)
    recipe, _ = continued("--set", "learner.learning_rate=1e-5")
    assert recipe.kl_reference_step == 0 and recipe.needs == "0.9.0"
