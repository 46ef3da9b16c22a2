"""A home as a node leaves it: a recipe, a chain of versions in the store, some of their states."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from benchmarks.recipes import plain_recipe
from p2prl.evaluation.curves.curve_writer import older_scores_file
from p2prl.evaluation.history import History
from p2prl.models.builtin import WEIGHTS
from p2prl.models.state import Payload, open_state, state_hash, write_payloads
from p2prl.recipe import Recipe
from p2prl.records import Manifest, Version
from p2prl.runtime import codec
from p2prl.runtime.database import open_database
from p2prl.runtime.paths import Home
from p2prl.versions.chain.contents import content_of, hash_file
from p2prl.versions.chain.table import ManifestTable
from p2prl.versions.deltas import delta
from p2prl.versions.transfer.partial import content_path
from tests import factories

RECIPE, TEXT = plain_recipe("addition")
BASE = Version(0, 0, state_hash(WEIGHTS))


def make_home(root: Path) -> Home:
    home = Home.locate(root).of(RECIPE.swarm_id)
    home.create()
    (home.state / "last-recipe.toml").write_text(TEXT)
    return home


def write_version(path: Path, step: int) -> bytes:
    """Version 0's weights with some bits changed, one more a step; its hash."""
    with open_state(WEIGHTS) as (places, data):
        payloads = []
        for place in places:
            content = bytearray(data[place.begin : place.end])
            for number in range(step):
                content[4 * number] ^= 1
            payloads.append(Payload(place.name, place.shape, lambda content=content: memoryview(content)))
        return write_payloads(path, payloads)


def add_versions(
    home: Home,
    num: int,
    held: tuple[int, ...],
    *,
    deltas: bool = False,
    over: Callable[[int], dict] = lambda step: {},
    recipe: Recipe | None = None,
) -> list[Manifest]:
    """A chain up to version `num`; the states of `held` lie in the home. `over` gives more fields of a step's manifest.

    Each is a keyframe, or a delta that lies in the home too.
    """
    recipe = recipe or RECIPE
    chain: list[Manifest] = []
    parent_id = codec.ZERO_HASH
    database = open_database(home.database, factories.NOW)
    table = ManifestTable(database, recipe.swarm_id)
    for step in range(recipe.start.step + 1, num + 1):
        staged = home.states / "new"
        version = Version(1, step, write_version(staged, step))
        kind, base = ("delta", chain[-1].version if chain else recipe.start) if deltas else ("anchor", None)
        path = make_delta(home, staged, step) if deltas else staged
        made = factories.manifest(
            step,
            version=version,
            parent=chain[-1].version if chain else recipe.start,
            parent_id=parent_id,
            contents=(content_of(path, kind, base),),
            **over(step),
        )
        data = codec.sign_record(made, factories.identity(0), recipe.swarm_id)
        parent_id = codec.signed_id(data)
        table.save(parent_id, data, 1, step)
        chain.append(made)
        if step in held:
            path = content_path(home.states, version.hash)
            path.parent.mkdir(exist_ok=True)
            staged.rename(path)
    table.save_head(parent_id)
    (home.states / "new").unlink(missing_ok=True)
    database.close()
    return chain


def make_delta(home: Home, child: Path, step: int) -> Path:
    parent, out = home.states / "before", home.blobs / "new"
    write_version(parent, step - 1)
    delta.encode(parent, child, out)
    parent.unlink()
    path = content_path(home.blobs, hash_file(out))
    path.parent.mkdir(exist_ok=True)
    out.rename(path)
    return path


def other_swarm(home: Home) -> None:
    """The home's recipe is another than the one its store is of."""
    text = TEXT.replace("group_size = 8", "group_size = 4")
    assert text != TEXT
    (home.state / "last-recipe.toml").write_text(text)


def forget_head(home: Home) -> None:
    """Make the base model the head; the manifests stay."""
    database = open_database(home.database, factories.NOW)
    ManifestTable(database, RECIPE.swarm_id).save_head(codec.ZERO_HASH)
    database.close()


def write_history(home: Home, history: History) -> None:
    """Store scores as 0.7.0 did."""
    older_scores_file(home).write_bytes(msgspec.json.encode(history))
