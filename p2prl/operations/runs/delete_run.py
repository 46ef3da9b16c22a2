"""Delete a run's versions, records and data, so that its recipe would start from the base model again.

Keys, members, signed counters and reward code stay: other runs and peers may depend on them.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from p2prl.core.lineage import Lineage
from p2prl.core.runs import Run, all_runs, find_run, remember_run, runs_called, stored_recipes
from p2prl.errors import ConfigError
from p2prl.node.node import take_lock
from p2prl.node.storage.account import weight_folders
from p2prl.node.storage.leftovers import Leftover
from p2prl.node.storage.relocation import own_models
from p2prl.operations.inputs.kept_data import delete_data
from p2prl.operations.request_hash import forget_requests
from p2prl.recipe import Recipe
from p2prl.runtime.database import open_database
from p2prl.runtime.paths import Home
from p2prl.versions.chain.table import ManifestTable

MIN_ID_LENGTH = 4  # a shorter word may be a mistyped name


class Deleted(NamedTuple):
    label: str
    kept_data: dict[Path, str]  # the data files that stay, each with who needs it


def delete_run(home: Home, name: str, confirm: Callable[[str], object]) -> Deleted:
    """`confirm` raises if the user declines. Raises HomeLocked while a node runs."""
    if len(namesakes := runs_called(home, name)) > 1:
        ids = ", ".join(run.id for run in namesakes)
        raise ConfigError(f"several runs are called {name}. Name one by its id: {ids}")
    run = find_run(home, name)
    if (len(name) < MIN_ID_LENGTH and not namesakes) or run.id not in [each.id for each in all_runs(home)]:
        raise ConfigError(f"{name!r} has not run in this home. See what has: {home.command} runs")
    with ExitStack() as stack:
        stack.callback(take_lock(home).release)
        confirm(
            f"Delete the run {run.label}, with all its versions, scores and credit, and this home's copy of its data?"
        )
        models = own_models(home)
        kept_data = _delete_data(home, run.recipe.root_id)
        _delete(home, run.recipe)
        Leftover("its base model", tuple(home.own_models / each for each in models - own_models(home))).delete()
    return Deleted(run.label, kept_data)


def _delete_data(home: Home, root: bytes) -> dict[Path, str]:
    """A recipe that this release can't read still keeps its data, and so does a successor that has not run yet."""
    runs = stored_recipes(home)
    for run in all_runs(home):
        runs += [Run(link.recipe, link.record.recipe) for link in Lineage(run.recipe, home).links.values()]
    own = [run for run in runs if run.recipe.root_id == root]
    own_files = {home.of(run.recipe.swarm_id).recipe_file for run in own}
    others = [run.text for run in runs if run.recipe.root_id != root]
    others += [file.read_text("utf-8", errors="replace") for file in home.recipe_files() if file not in own_files]
    return delete_data(home, root, [run.text for run in own], others)


def _delete(home: Home, recipe: Recipe) -> None:
    """The recipes go last, so that an interrupted deletion can be repeated."""
    root = recipe.root_id
    stored = stored_recipes(home)
    swarms = {root, *Lineage(recipe, home).links, *(each.swarm_id for each, _ in stored if each.root_id == root)}
    with closing(open_database(home.database, time.time())) as database:
        for swarm in swarms:
            ManifestTable(database, swarm).clear()
            database.run("DELETE FROM groups WHERE swarm = ?", (swarm,))
            database.run("DELETE FROM curves WHERE swarm = ?", (swarm,))
    for each in map(home.of, swarms):
        records = home.state.glob(f"*-{each.swarm}.*")  # scores, credit, contributors and what trackers have got
        folders = (*weight_folders(each), each.data, each.evaluated, each.archive, each.lineage)
        Leftover("its files", (*folders, *records)).delete()
    forget_requests(home, swarms)  # Their recipes name data that is gone.
    if others := [each for each in stored if each.recipe.root_id != root]:
        remember_run(home, *others[0])
    else:
        home.last_recipe.unlink(missing_ok=True)
    Leftover("its recipes", tuple(home.of(swarm).recipe_file for swarm in swarms)).delete()
