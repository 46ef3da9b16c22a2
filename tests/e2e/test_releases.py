"""Nodes of this release and of an earlier one train one swarm, and take over from each other.

`tests/releases` keeps the wheel of each earlier release, made by `pip wheel --no-deps -w tests/releases .` at its commit.
They run on the transformers of 0.8.0, and otherwise on the dependencies of this checkout.
"""

import json
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from p2prl import Node as ApiNode
from p2prl import __version__
from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.api.client import Daemon
from p2prl.cli.demo.command import with_committee
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime import fork_server
from p2prl.runtime.paths import Home
from tests import released_libraries

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]
WHEELS = {wheel.name.split("-")[1]: wheel for wheel in (Path(__file__).parents[1] / "releases").glob("*.whl")}
RECIPE = str(Path(__file__).parents[1] / "vectors" / "recipes" / "addition.toml")  # that of 0.1.0, hence one swarm


def groups_of(node, worker, version: str) -> int:
    """How many groups `node` admitted from `worker`, which must run that release."""
    wanted = worker.status()["node"]["peer_id"], f"p2prl {version}"
    rows = json.loads(Daemon.find(Home.locate(node.home)).get("/api/v1/peers"))
    return sum(row["groups"] for row in rows if (row["peer_id"], row["software"]) == wanted)


def term_of(node) -> int:
    return node.status().get("swarm", {}).get("term", 0)


def address(node) -> str:
    node.wait(lambda: node.status().get("swarm", {}).get("addresses"), "addresses")
    return node.status()["swarm"]["addresses"][0]


def lead_until_death(leader, follower, version: str) -> None:
    """`follower`, of release `version`, learns from `leader` and makes groups for it, then goes on without it."""
    # A follower that restarts has versions of its own, which say nothing about its connection.
    follower.wait(lambda: term_of(follower) == term_of(leader) > 0, "the term of the other release")
    reached = max(leader.step(), follower.step())
    follower.wait(lambda: follower.step() > reached + 1, "versions that the other release made")
    assert leader.status()["swarm"]["role"] == "leader"
    leader.wait(lambda: groups_of(leader, follower, version) >= 5, f"groups that release {version} made")
    term = term_of(leader)
    leader.kill()
    follower.wait(lambda: term_of(follower) > term, "a new term after the other release's leader died")
    reached = follower.step()
    follower.wait(lambda: follower.step() > reached + 1, "versions of the new term")


def launcher_of(version: str, tmp_path: Path) -> tuple[str, ...]:
    with zipfile.ZipFile(WHEELS[version]) as wheel:
        wheel.extractall(tmp_path / "wheel")
    # PYTHONSAFEPATH keeps the current folder, which is this tree, off the path.
    # The fork server has this release's modules, so the old one starts its children by itself.
    return (
        "env",
        "-uP2PRL_INSTALLER",
        f"-u{fork_server.SOCKET}",
        "PYTHONSAFEPATH=1",
        f"PYTHONPATH={tmp_path / 'wheel'}:{released_libraries.folder()}",
        sys.executable,
        "-m",
        "p2prl",
    )


@pytest.mark.parametrize(
    "version",
    [each if each == max(WHEELS) else pytest.param(each, marks=pytest.mark.long) for each in sorted(WHEELS)],
)
def test_two_releases_train_one_swarm_until_the_older_one_is_updated(make_node, tmp_path, version) -> None:
    wheel_first = launcher_of(version, tmp_path)
    old = make_node("old").start(recipe=RECIPE, launcher=wheel_first)
    old.wait(lambda: old.step() >= 2, "second version")
    new = make_node("new").start("--join", address(old), recipe=RECIPE)
    lead_until_death(old, new, __version__)
    old.start("--join", address(new), recipe=RECIPE, launcher=wheel_first)
    lead_until_death(new, old, version)
    assert old.end() == 0
    reached = old.step_at_rest()
    curves = ApiNode(old.home).metrics()
    updated = old.start(recipe=RECIPE)
    updated.wait(lambda: updated.step() > reached, "versions that this release made in the home of the older one")
    assert updated.status()["version"] == __version__
    assert not (updated.home / "cache" / "states").exists()
    migrated = {row["step"]: row for row in ApiNode(updated.home).metrics()}
    assert all(row.keys() <= migrated[row["step"]].keys() for row in curves)
    assert all("reward" in migrated[step] for step in range(1, reached + 2))


@pytest.mark.long
@pytest.mark.parametrize("old", ["founder", "worker"])
def test_a_worker_of_another_release_follows_a_successor(make_node, tmp_path, old) -> None:
    launchers = dict.fromkeys(("founder", "worker"), (sys.executable, "-m", "p2prl"))
    launchers[old] = launcher_of(max(WHEELS), tmp_path)
    founder, worker = map(make_node, launchers)

    def as_founder(*words):
        command = [*launchers["founder"], "--home", str(founder.home), *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    as_founder("swarm", "create", RECIPE, "--name", "sums", "--no-ipfs")
    founder.start("--role", "learner", recipe="sums", launcher=launchers["founder"])
    address(founder)
    invite = json.loads(as_founder("invite", "--json"))["invite"]
    worker.start("--role", "rollout", "--yes", recipe=invite, launcher=launchers["worker"])
    worker.wait(lambda: worker.step() >= 2, "versions from this worker's groups")
    successor = json.loads(as_founder("recipe", "continue", "--set", "learner.learning_rate=1e-4", "--json"))
    worker.wait(lambda: worker.status().get("swarm", {}).get("id") == successor["swarm"], "the successor")
    worker.wait(lambda: worker.step() > successor["step"] + 1, "versions of the successor")
    assert not worker.status()["given"]["refused"]


def has_used_gradients(leader, member) -> bool:
    """Whether the leader has published a gradient of the member that it recomputed."""
    leader_id, member_id = (node.status()["node"]["peer_id"] for node in (leader, member))
    own = [each for each in read_versions(Home.locate(leader.home)).chain if each.learner == leader_id]
    return any(part.member == member_id and part.checked for each in own for part in each.parts)


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
def test_two_releases_share_each_others_steps_under_a_recipe_of_revision_1(make_node, tmp_path, version) -> None:
    path = tmp_path / "two.toml"
    path.write_text(with_committee(Path(RECIPE).read_text(), 2).replace("[learner]", "[learner]\npart_share = 1.0"))
    wheel_first = launcher_of(version, tmp_path)
    forced = ("env", f"{FORCE_SHARING}=1", sys.executable, "-m", "p2prl")
    old = make_node("old").start(recipe=str(path), launcher=wheel_first)
    old.wait(old.step, "first version")
    new = make_node("new").start("--join", address(old), recipe=str(path), launcher=forced)
    new.wait(lambda: new.step() and has_used_gradients(old, new), "a gradient for the older leader")
    lead_until_death(old, new, __version__)
    old.start("--join", address(new), recipe=str(path), launcher=wheel_first)
    old.wait(lambda: old.step() and has_used_gradients(new, old), "a gradient for the newer leader")
    lead_until_death(new, old, version)
    assert "can't be used" not in old.log + new.log
