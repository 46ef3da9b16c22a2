"""A script that founded its swarm with an earlier release gets the same one today, and is told of better settings."""

import subprocess
import sys

import pytest

from p2prl import recipe as recipes
from p2prl.runtime.paths import Home
from tests import families
from tests.e2e.test_releases import launcher_of

SCRIPT = """
import sys

import p2prl
from collections import Counter

COSTS = Counter("aab")


def brief(completions, **columns):
    return [-len(text) * COSTS["a"] for text in completions]


rows = [{"prompt": f"Task {number}."} for number in range(int(sys.argv[1]))]
p2prl.make_recipe("mine", model="./model", train=rows, rewards=brief, trust_code=False, home="home")
"""
WITH_TRL_CONFIGS = """
import sys

import p2prl


def accuracy_reward(completions, **columns):
    return [float("2" in text) for text in completions]


def format_reward(completions, **columns):
    return [float(text.endswith("4")) for text in completions]


def has_tags(completions, **columns):
    return [float("5" in text) for text in completions]


rows = [{"prompt": f"{number}+7="} for number in range(3, 103)]
usual = {"learning_rate": 1e-5, "max_steps": 10, "max_completion_length": 4, "reward_funcs": ["accuracy", "format"]}
weighted = usual | {"reward_weights": [1.0, 0.2]}
rewards, config = {
    "added": ([accuracy_reward, format_reward, has_tags], usual),
    "renamed": ([accuracy_reward, has_tags], weighted),
    "swapped": ([format_reward, accuracy_reward], weighted),
}[sys.argv[1]]
options = {"model": "builtin:addition", "train": rows, "home": "home", "trust_code": False}
p2prl.make_recipe("mine", rewards=rewards, trl_config=config, **options)
"""


def trained_on(recipe):
    """Return the parts of a recipe that no new default may change."""
    return recipe.model.hash, recipe.environment, recipe.reward, recipe.tools, recipe.learner.last_version


def run_script(folder, python, argument):
    done = subprocess.run([*python, "script.py", argument], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return recipes.load(folder / "mine.toml"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "better"),
    [
        pytest.param("0.5.0", "learner.longest_wait_s: 5.0 → 120.0", marks=pytest.mark.long),
        pytest.param("0.6.0", "learner.learning_rate: 0.0002 → ", marks=pytest.mark.long),
        pytest.param("0.7.0", "revision: 3 → 5", marks=pytest.mark.long),
        ("0.8.0", "revision: 4 → 5"),
    ],
)
def test_a_script_of_an_earlier_release_goes_on_with_its_swarm(tmp_path, release, better):
    def run(*python, num_rows=60):
        return run_script(tmp_path, python, str(num_rows))

    families.write(families.FAMILIES["llama"], tmp_path / "model")
    (tmp_path / "script.py").write_text(SCRIPT)
    founded, _ = run(*launcher_of(release, tmp_path)[:-2])
    again, said = run(sys.executable)
    assert (founded.needs, again.swarm_id) == (release, founded.swarm_id)
    assert better in said and "recipe continue" in said

    in_home = Home.locate(tmp_path / "home").of(founded.swarm_id).recipe_file  # as a node keeps it
    in_home.parent.mkdir(exist_ok=True)
    (tmp_path / "mine.toml").rename(in_home)
    assert run(sys.executable, num_rows=70)[0].revision == recipes.REVISION
    assert run(sys.executable)[0].swarm_id == founded.swarm_id


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "case", "warning"),
    [("0.7.0", "added", "lacks has_tags"), ("0.7.0", "renamed", "by position"), ("0.8.0", "swapped", "")],
)
def test_a_script_for_trl_trains_on_the_same_in_its_old_home_and_in_a_new_one(tmp_path, release, case, warning):
    old, new = tmp_path / "old", tmp_path / "new"
    for folder in (old, new):
        folder.mkdir()
        (folder / "script.py").write_text(WITH_TRL_CONFIGS)
    founded, _ = run_script(old, launcher_of(release, tmp_path)[:-2], case)
    again, said = run_script(old, [sys.executable], case)
    assert again.swarm_id == founded.swarm_id and "mistranslated" not in said
    anew, said = run_script(new, [sys.executable], case)
    assert (anew.revision, trained_on(anew)) == (recipes.REVISION, trained_on(founded))
    assert said.count(warning) == 1 if warning else "reward_funcs" not in said


@pytest.mark.slow
def test_a_swarm_in_which_0_8_dropped_a_reward_goes_on_and_its_founder_is_told(tmp_path):
    (tmp_path / "script.py").write_text(WITH_TRL_CONFIGS)
    founded, _ = run_script(tmp_path, launcher_of("0.8.0", tmp_path)[:-2], "added")
    again, said = run_script(tmp_path, [sys.executable], "added")
    assert again.swarm_id == founded.swarm_id and "has_tags" not in again.reward.functions
    assert "lacks has_tags" in said and "the choice of reward functions" in said
