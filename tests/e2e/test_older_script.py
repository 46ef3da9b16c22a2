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
        command = [*python, "script.py", str(num_rows)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return recipes.load(tmp_path / "mine.toml"), done.stderr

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
