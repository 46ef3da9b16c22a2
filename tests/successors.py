"""Successors as `p2prl recipe continue` signs them, for tests and simulations that have no home to run it in."""

from collections.abc import Sequence
from typing import Any

import tomlkit

from p2prl.recipe import SCHEMA, Recipe, parse
from p2prl.records import Roster, RosterLearner, Successor, Version
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity


def text_of(recipe: Recipe) -> str:
    return tomlkit.dumps(recipe.model_dump(mode="json", by_alias=True, exclude_none=True))


def successor_of(parent: Recipe, /, start: Version | None = None, **sections: Any) -> Recipe:
    """`sections` have the keys to change, like learner={"learning_rate": 1e-4}. `start` is by default the parent's."""
    start = start or parent.start
    values = parent.model_dump(mode="json", by_alias=True, exclude_none=True) | {"schema": SCHEMA, "needs": "0.3.0"}
    values["parent"] = {
        "swarm": parent.swarm_id.hex(),
        "root": parent.root_id.hex(),
        "generation": parent.parent.generation + 1,
        "step": start.step,
        "hash": start.hash.hex(),
        "files": "f" * 64 * bool(start.step),
        "origin": parent.swarm_id.hex(),
        "warm_start": parent.warm_start_step if parent.warm_start_step <= start.step else 0,
    }
    return parse(tomlkit.dumps(values | {name: values[name] | keys for name, keys in sections.items()}), "a successor")


def sign(
    parent: Recipe,
    recipe: Recipe | str,
    key: Identity,
    learners: Sequence[RosterLearner] = (),
    *,
    ancestors: Sequence[bytes] = (),
    takes_over: bool = False,
) -> bytes:
    """Return the sealed `Successor`, with a first roster if there are `learners`."""
    roster = b""
    if learners and isinstance(recipe, Recipe):
        roster = codec.sign_record(Roster(1, tuple(learners)), key, recipe.swarm_id)
    text = recipe if isinstance(recipe, str) else text_of(recipe)
    tags = tuple(manifest_id[:8] for manifest_id in ancestors)
    record = Successor(parent=text_of(parent), recipe=text, roster=roster, takes_over=takes_over, ancestors=tags)
    return codec.sign_record(record, key, parent.swarm_id)
