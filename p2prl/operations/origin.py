"""Find what a new recipe begins with: a starter's task in an empty document, or a copy of another recipe."""

import os
import tomllib
from typing import NamedTuple

from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.core.runs import Run, find_recipe
from p2prl.operations.defaults.starters import fresh_document
from p2prl.operations.document import Settings, recipe_of, set_needs
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import dotted
from p2prl.operations.upgrade import upgrade
from p2prl.recipe import Recipe
from p2prl.recipe.outdated import states_revision
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB, STARTERS
from p2prl.runtime.paths import Home

TRAINING = ("sampling.", "objective.", "learner.", "eval.")


class Origin(NamedTuple):
    run: Run  # as the user knows it
    document: TOMLDocument  # This is the new recipe so far.
    recipe: Recipe  # that of `document`
    shipped: str  # its name, if it is one of p2prl's own recipes
    is_fresh: bool = False  # The new recipe gets today's defaults.
    stated: Settings = {}  # These values of a file that was written by hand count as given.


def find_origin(
    home: Home, name: str | None, model: str | None, reporter: Reporter, *, keeps_task: bool = True
) -> Origin:
    """`name` and `model` are the values of --from and --model. Raises ConfigError."""
    is_own = name is not None and (os.path.isfile(name) or os.path.isfile(home.recipes / f"{name}.toml"))
    name = name or (FOR_HUB if (model or "").startswith("hf:") else FOR_BUILTIN)
    shipped = name if name in recipes.available() and not is_own else ""
    if shipped in STARTERS:
        document = fresh_document(name)
        return Origin(Run(*recipes.find(name)), document, recipe_of(document, name), shipped, is_fresh=True)
    run = find_recipe(home, name)
    document = upgrade(home, run, reporter, keeps_task=keeps_task)
    set_needs(document)
    recipe = recipe_of(document, name)
    vars(recipe)["swarm_id"] = run.recipe.swarm_id  # The home has its files from peers under this id.
    if states_revision(run.recipe) or model is not None:
        return Origin(run, document, recipe, shipped)
    written = dotted(tomllib.loads(run.text))
    stated = {
        key: value for key, value in dotted(document.unwrap()).items() if key in written and key.startswith(TRAINING)
    }
    return Origin(run, document, recipe, shipped, is_fresh=True, stated=stated)
