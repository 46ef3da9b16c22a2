"""Files that rotted while a node was stopped: said, set aside, and the node goes on."""

from pathlib import Path

import pytest

from p2prl.models.state import state_hash
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import write_recipe


def spoil(path: Path) -> None:
    """The second half of the file becomes noise."""
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2] + b"\xff" * (len(content) - len(content) // 2))


@pytest.fixture
def quick(tmp_path: Path) -> str:
    return write_recipe(tmp_path, {"learner.checkpoint_every": 2})


@pytest.mark.slow
def test_a_corrupt_database_is_set_aside_and_the_chain_goes_on(make_node) -> None:
    node = make_node("one").start()
    node.wait(lambda: node.step() >= 5, "fifth version")
    assert node.end() == 0
    before = node.step_at_rest()
    database = node.home / "state" / "node.db"
    spoil(database)
    node.start()
    node.wait(lambda: "store_corrupt" in node.health(), "the notice")
    item = node.health()["store_corrupt"]
    assert "was corrupt" in item["message"] and "corrupt-" in item["message"]
    assert "check the disk" in item["fix"]
    assert list(database.parent.glob("node.db.corrupt-*"))
    assert node.status()["swarm"]["role"] == "follower"  # silent until the rounds it may have voted in are over
    node.wait(lambda: node.status()["swarm"]["role"] == "leader", "its own lease")
    node.wait(lambda: node.step() > before, "versions beyond those of before")
    assert "was corrupt" in node.log
    assert "Traceback" not in node.log
    assert node.end() == 0


@pytest.mark.slow
def test_corrupt_weights_and_checkpoints_are_found_before_they_are_used(make_node, quick: str) -> None:
    node = make_node("one").start(recipe=quick)
    node.wait(lambda: node.step() >= 6, "sixth version")
    assert node.end() == 0
    before = node.step_at_rest()
    head = read_versions(Home.locate(node.home)).head
    (weights,) = (node.home / "state" / "weights" / "states").glob(f"*/*/{head.hash.hex()}")
    folder = node.home / "state" / "checkpoints"
    newest, previous = sorted(folder.rglob("*.json"), reverse=True)[:2]
    spoil(weights)
    spoil(newest.with_suffix(".safetensors"))
    node.start(recipe=quick)
    node.wait(lambda: "weights_corrupt" in node.health(), "the notice")
    assert not weights.exists() or state_hash(weights).hex() == weights.name, "dropped, or made again of its deltas"
    assert "were corrupt" in node.health()["weights_corrupt"]["message"]
    node.wait(lambda: node.step() > before, "versions beyond the one that was lost")
    assert f"checkpoint {newest.stem} is corrupt" in node.log
    step, _, name = previous.stem.partition("-")
    assert f".{int(step)}.{name[:8]}" in node.log.rpartition("optimiser taken from the checkpoint of")[2]
    assert list(folder.rglob(f"{newest.stem}.corrupt-*"))
    assert "Traceback" not in node.log
    assert node.end() == 0
