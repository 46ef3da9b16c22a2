"""Versions restored from a home, also from one with damaged or half-written files."""

import shutil

import pytest

from p2prl.leadership.store import SILENT_S
from p2prl.recipe import Recipe
from p2prl.runtime import codec
from p2prl.runtime.paths import Home
from tests import factories
from tests.unit.version_nodes import Node, Swarm, holds


def test_the_chain_is_taken_up_at_its_head(swarm: Swarm) -> None:
    swarm.grow(3)
    again = swarm.node(0)
    assert again.versions.head_id == swarm.manifests[-1][0]
    assert again.context.log.notices == {}
    assert again.stores.leadership._election.silent_until == 0.0


@pytest.mark.parametrize("damage", ["flipped", "cut", "gone"])
def test_weights_that_rotted_are_dropped_for_those_before(swarm: Swarm, damage: str) -> None:
    swarm.grow(3)
    path = swarm.learner.versions.state_path(swarm.version(3))
    content = path.read_bytes()
    if damage == "gone":
        path.unlink()
    else:
        path.write_bytes(content[:-1] + b"\xff" if damage == "flipped" else content[: len(content) // 2])
    again = swarm.node(0)
    assert again.versions.head_id == swarm.manifests[1][0]
    assert not path.exists()
    assert ("weights_corrupt" in again.context.log.notices) == (damage != "gone")


def test_a_manifest_under_another_id_does_not_count(swarm: Swarm) -> None:
    swarm.grow(1)
    first = swarm.manifests[0][0]
    swarm.grow(1)
    table = swarm.learner.versions.table
    table.forget([swarm.manifests[1][0]])
    table.save(bytes(32), swarm.manifests[1][1], 1, 2)
    assert swarm.node(0).versions.head_id == first


def test_a_node_whose_database_rotted_keeps_its_chain_and_is_silent_for_a_while(swarm: Swarm) -> None:
    swarm.grow(3)
    swarm.close()
    home = swarm.learner.context.home
    for path in home.database.parent.glob("node.db*"):
        path.write_bytes(b"nothing like a database" * 500)
    before = swarm.learner.context.now()
    again = swarm.node(0)
    assert again.versions.head_id == swarm.manifests[-1][0]
    notice = again.context.log.notices["store_corrupt"]
    assert notice.level == "warning" and "3 versions were restored from the journal." in notice.message
    assert again.stores.leadership._election.silent_until >= before + SILENT_S


def test_what_a_failure_kept_from_the_database_is_settled_later(swarm: Swarm) -> None:
    """The disk filled up before the last manifest and all marks were written."""
    swarm.grow(3)
    node, groups = swarm.learner, [manifest.group_ids[0] for _, _, manifest in swarm.manifests]
    node.versions.table.forget([swarm.manifests[2][0]])
    assert not any(node.stores.groups.has_verdict(group) for group in groups)
    node.versions.settle()
    assert all(node.stores.groups.has_verdict(group) for group in groups)
    assert [manifest_id for manifest_id, _ in node.versions.table.all()] == [each[0] for each in swarm.manifests]


async def start(node: Node) -> None:
    """Do what a node's start does with the home, with the first deletion of old files."""
    node.versions.settle()
    await node.fetcher.collect()


def run_recipe(swarm: Swarm, learning_rate: float) -> Node:
    """The learner's home again, with that recipe."""
    swarm.close()
    swarm.network._nodes.clear()
    learner = swarm.recipe.learner.model_copy(update={"learning_rate": learning_rate})
    changed = swarm.recipe.model_copy(update={"learner": learner})
    swarm.recipe = Recipe.model_validate(changed.model_dump(by_alias=True))  # a copy would keep the id
    return swarm.node(0)


def voted_term(node: Node) -> int:
    return node.stores.leadership._election.voted_term


def to_older_folders(home: Home) -> None:
    for folder in (home.states, home.blobs):
        for path in list(folder.iterdir()):
            shutil.move(path, folder.parent / path.name)
        folder.rmdir()


async def test_a_home_that_runs_another_recipe_keeps_what_the_first_one_trained(swarm: Swarm) -> None:
    swarm.grow(3, keyframes=[3])
    rate, contents = swarm.recipe.learner.learning_rate, swarm.learner.contents()
    swarm.learner.stores.leadership._save_voted_term(7)
    header = swarm.learner.stores.groups.add_own(factories.group(0, 1, versions=(swarm.base,)))
    assert header is not None
    second = run_recipe(swarm, rate / 2)
    await start(second)
    assert (second.versions.head.step, second.versions.files.held.states, second.contents()) == (0, {}, set())
    assert (second.stores.groups.own_waiting(), voted_term(second)) == ([], 0)
    assert second.stores.groups._table.get(header.id) is None and "weights_unread" not in second.context.log.notices
    again = run_recipe(swarm, rate)
    assert (again.versions.head.step, again.steps(), again.contents()) == (3, [1, 2, 3], contents)
    assert [row.id for row in again.stores.groups.own_waiting()] == [header.id] and voted_term(again) == 7


async def test_what_another_release_trained_is_kept_and_said(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm.grow(3, keyframes=[3])
    rate, held = swarm.recipe.learner.learning_rate, swarm.learner.versions.files.held
    states, contents = held.states, held.contents
    monkeypatch.setattr(codec, "SIGNATURE_CONTEXT", b"/3\0")
    newer = run_recipe(swarm, rate)
    await start(newer)
    assert (newer.versions.head.step, len(newer.versions.known)) == (0, 0)
    assert (newer.versions.files.held.states, newer.versions.files.held.contents) == (states, contents)
    notice = newer.context.log.notices["weights_unread"]
    assert notice.message.startswith("3 versions in the store can't be read") and "--unread" in notice.fix
    monkeypatch.undo()
    again = run_recipe(swarm, rate)
    assert (again.versions.head.step, again.steps()) == (3, [1, 2, 3])


async def test_a_home_of_an_older_release_starts_and_says_what_it_can_not_read(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Weights in one folder for all recipes, manifests and groups of another schema."""
    swarm.grow(3, keyframes=[3])
    home, rate = swarm.learner.context.home, swarm.recipe.learner.learning_rate
    groups = swarm.learner.stores.groups
    for counter in (1, 2):
        header = groups.add_own(factories.group(0, counter, versions=(swarm.base,)))
        assert header is not None
        groups._table.set_state([header.id], ("own", "admitted")[counter - 1], "", 1.0)
    to_older_folders(home)
    monkeypatch.setattr(codec, "SIGNATURE_CONTEXT", b"/3\0")
    newer = run_recipe(swarm, rate)
    await start(newer)
    assert "weights_unread" in newer.context.log.notices and newer.versions.head.step == 0
    assert newer.stores.groups.own_waiting() == newer.stores.groups.to_train() == []
    assert len(list(home.of(b"").states.glob("??/*"))) == 3


async def test_weights_of_a_home_of_an_older_release_move_to_their_swarm(swarm: Swarm) -> None:
    """Older releases had one folder for all recipes. Files of unknown versions stay there."""
    swarm.grow(3, keyframes=[3])
    home = swarm.learner.context.home
    above = home.of(b"")
    to_older_folders(home)
    stranger = above.states / "ab" / ("ab" * 32)
    stranger.parent.mkdir(exist_ok=True)
    stranger.write_bytes(b"of another recipe")
    again = run_recipe(swarm, swarm.recipe.learner.learning_rate)
    await start(again)
    assert (again.versions.head.step, again.steps()[-1]) == (3, 3) and holds(swarm, again, 3)
    assert stranger.read_bytes() == b"of another recipe"
    assert [path for path in above.blobs.glob("??/*")] == []
    assert again.versions.files.state_path(swarm.version(3).hash).is_relative_to(home.states)
