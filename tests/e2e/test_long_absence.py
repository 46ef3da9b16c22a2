"""Real nodes with unchanged limits return to a run that has gone on for thousands of versions."""

import subprocess
import sys

import pytest

import p2prl
from p2prl.evaluation.best import find_best
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests.e2e.test_chaos import address
from tests.long_homes import PEAK_SCORE, write_homes

EVENING, PEAK, MORNING = 150, 300, 2600


@pytest.mark.slow
def test_a_founder_who_returns_beside_a_paused_friend_gets_the_chain_its_curves_and_its_best(make_node, tmp_path):
    def command(home, *words):
        subprocess.run([sys.executable, "-m", "p2prl", "--home", home, *words], cwd=tmp_path, check=True)

    founder, paused, leader = map(make_node, ("founder", "paused", "leader"))
    command("author", "recipe", "new", "sums", "--model", "builtin:addition", "--no-try")
    recipe = tmp_path / "sums.toml"
    write_homes(recipe, {founder.home: EVENING, paused.home: EVENING, leader.home: MORNING}, PEAK)
    whole = p2prl.Node(leader.home).metrics()
    assert [row["step"] for row in whole] == list(range(MORNING + 1))
    command(paused.home, "pause")
    leader.start("--role", "learner", recipe=str(recipe))
    paused.start("--role", "relay", "--join", address(leader), recipe=str(recipe))
    founder.start("--role", "relay", "--join", address(paused), "--join", address(leader), recipe=str(recipe))
    states = read_versions(Home.locate(founder.home)).home.states
    founder.wait(lambda: find_best(states), "the best version")
    assert (founder.step(), paused.step()) == (MORNING, EVENING)
    founder.wait(lambda: p2prl.Node(founder.home).metrics() == whole, "all curves")
    assert founder.end() == 0 and p2prl.Node(leader.home).metrics() == whole
    assert read_versions(Home.locate(founder.home)).best() == (PEAK, PEAK_SCORE)
    exported = p2prl.Node(founder.home).export(tmp_path / "best", best=True)
    assert exported.weights_hash == read_versions(Home.locate(leader.home)).version(PEAK).hash.hex()
