"""A disk that fills up under a running node, and one that was full before it started: a small tmpfs, really full."""

import shutil
import subprocess
import sys

import pytest

from p2prl.cli.swarm.join import remember_run, set_up
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import default_recipe
from tests.unit.cli import homes
from tests.unit.cli.test_weights import p2prl

MIB = 2**20


@pytest.mark.slow
def test_a_node_waits_out_a_full_disk(make_node, small_disk) -> None:
    disk = small_disk(160)
    node = make_node("one", disk.path / "home").start()
    node.wait(lambda: node.step() >= 3, "third version")
    for leave_bytes in (0, 24 * 2**10):  # not a page; a page or two, so that a write fails in its middle
        disk.fill(leave_bytes)
        node.wait(lambda: "disk_full" in node.health(), "a full disk in the status")
        item = node.health()["disk_full"]
        assert item["level"] == "error"
        assert "the disk is full" in item["message"]
        assert "free some space" in item["fix"]
        node.wait(lambda: node.now() == "degraded", "degraded")
        node.wait(lambda: node.status()["state"]["reasons"].count("disk_full") == 1, "the reason")
        assert _run("--home", str(node.home), "status", "--check").returncode == 4
        before = node.step()
        assert "goes on by itself" in node.log
        assert _run("--home", str(node.home), "pause").returncode == 0
        disk.free()
        node.wait(lambda: "user" in node.status()["state"]["reasons"], "the pause")
        assert _run("--home", str(node.home), "resume").returncode == 0
        node.wait(lambda: "disk_full" not in node.health(), "room again")
        node.wait(lambda before=before: node.step() > before + 1, "versions after there was room")
        node.wait(lambda: node.now() == "working", "work as before")
    before = node.step()
    assert node.end() == 0
    assert "Traceback" not in node.log
    node.start()
    node.wait(lambda: node.step() > before, "the chain goes on after a restart")
    assert "corrupt" not in node.log
    assert node.faults() <= {"no_peers"}


@pytest.mark.slow
def test_a_node_that_is_killed_on_a_full_disk_goes_on_from_its_home(make_node, small_disk, wait_gone) -> None:
    disk = small_disk(160)
    node = make_node("one", disk.path / "home").start()
    node.wait(lambda: node.step() >= 2, "second version")
    disk.fill()
    node.wait(lambda: "disk_full" in node.health(), "a full disk in the status")
    before = node.step()
    wait_gone(node.kill())
    disk.free()
    node.start()
    node.wait(lambda: node.step() > before, "a version after the restart")
    assert "corrupt" not in node.log


@pytest.mark.slow
@pytest.mark.parametrize("fresh", [True, False])
def test_a_start_on_a_full_disk_is_refused(small_disk, tmp_path, fresh: bool) -> None:
    disk = small_disk(64)
    home = disk.path / "home"
    if not fresh:
        place = Home.locate(home)
        place.create()
        Identity.create(place.identity)
    disk.fill()
    done = _run("--home", str(home), "run", default_recipe(tmp_path))
    assert done.returncode == 6, done.stderr
    assert "the disk is full" in done.stderr
    assert "--home" in done.stderr
    assert "Traceback" not in done.stderr
    assert home.exists() == (not fresh)


def _run(*args: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "p2prl", *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("has_founder", [False, True])
def test_a_change_of_recipe_that_a_full_disk_stopped_can_be_repeated(small_disk, tmp_path, has_founder) -> None:
    disk = small_disk(16)
    home = homes.make_home(disk.path / "home")
    Identity.create(home.identity)
    homes.add_versions(home, 5, (5,), deltas=True)
    if has_founder:
        assert p2prl(home, "swarm", "create", "addition", "--name", "sums").exit_code == 0
        setup = set_up(home, "sums", ())
        remember_run(home, setup.recipe, setup.text)
    saved = shutil.copytree(disk.path / "home", tmp_path / "saved")
    words = ("recipe", "continue", "--set", "learner.learning_rate=1e-4", *(() if has_founder else ("--version", "4")))
    for num_pages in (0, 1, 2, 3, 4, 8, 9, 10, 11, 12, 64):
        shutil.rmtree(disk.path / "home")
        shutil.copytree(saved, disk.path / "home")
        disk.fill(4096 * num_pages)
        first = p2prl(home, *words)
        disk.free()
        if first.exit_code:
            assert "space" in first.output and "corrupt" not in first.output, num_pages
            assert p2prl(home, *words).exit_code == 0, num_pages
        assert set_up(home, "", ()).recipe.parent.generation == 1
