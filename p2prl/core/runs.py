"""Find a home's runs by name, file or id.

A run is a recipe and its successors. Its id is that of its first swarm, and the recipe that the home has moved on to stands
for it. Names are not unique: a name means the run that had it last.
"""

import contextlib
import os
from pathlib import Path
from typing import NamedTuple

from p2prl import recipe as recipes
from p2prl.core.lineage import Lineage, changes, current_recipe
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file


class Run(NamedTuple):
    recipe: Recipe
    text: str

    @property
    def id(self) -> str:
        return self.recipe.run_id

    @property
    def label(self) -> str:
        return f"{self.recipe.name} ({self.id})"


def last_run(home: Home) -> Run | None:
    """Return the recipe that ran last in this home."""
    return _read(home.last_recipe)


def remember_run(home: Home, recipe: Recipe, text: str) -> None:
    """Note that a recipe runs now. One that ran before under another name keeps that name."""
    file = home.of(recipe.swarm_id).recipe_file
    known = _read(file)
    replace_file(file, (known.text if known and known.recipe.name != recipe.name else text).encode())
    replace_file(home.last_recipe, text.encode())


def stored_recipes(home: Home) -> list[Run]:
    """Return every recipe that has run here, the latest first."""
    files = sorted(home.recipe_files(), key=lambda path: -path.stat().st_mtime_ns)
    stored = filter(None, map(_read, (home.last_recipe, *files)))
    return list({each.recipe.swarm_id: each for each in stored}.values())


def all_runs(home: Home) -> list[Run]:
    """Return the home's runs, the latest first."""
    runs: dict[bytes, Run] = {}
    for stored in stored_recipes(home):
        if stored.recipe.root_id not in runs:
            runs[stored.recipe.root_id] = _chosen(home, stored)
    return list(runs.values())


def runs_called(home: Home, name: str) -> list[Run]:
    """Return the runs of which any recipe has this name, the latest first."""
    roots = {each.recipe.root_id for each in stored_recipes(home) if each.recipe.name == name}
    return [run for run in all_runs(home) if run.recipe.name == name or run.recipe.root_id in roots]


def find_run(home: Home, name: str = "", *, as_written: bool = False) -> Run:
    """Return the current recipe of the run with this name, recipe or id; for "", of the last one. Raises ConfigError.

    A recipe that never ran is a run without versions. A recipe is not followed to its successors with `as_written`, nor if
    it is the home's own copy, by which the versions that a successor left behind can be reached.
    """
    if not name:
        if not home.last_recipe.is_file():
            raise ConfigError(f"there is no run in {home.state}. Begin one with: {home.command} run")
        last = Run(*recipes.find(str(home.last_recipe)))
        return last if as_written else _chosen(home, last)
    is_file = name.endswith(".toml") or os.path.isfile(name)
    is_own_recipe = is_file or os.path.isfile(home.recipes / f"{name}.toml")
    if not is_own_recipe and (matches := runs_called(home, name) or _with_id(home, name)):
        return matches[0]
    try:
        written = Run(*recipes.find(name, (home.recipes,)))
    except ConfigError as error:
        if is_own_recipe or not (runs := all_runs(home)):
            raise
        known = ", ".join(run.label for run in runs)
        raise ConfigError(f"{name[:64]!r} is not the id or name of one of the runs {known}, and {error}") from None
    if as_written or Path(name).resolve() == home.of(written.recipe.swarm_id).recipe_file.resolve():
        return written
    return same_successor(home, written.recipe) or Run(*current_recipe(home, *written))


def find_recipe(home: Home, name: str) -> Run:
    """Return a recipe to start from. Here a shipped recipe goes before a run that has taken its name."""
    is_shipped = name in recipes.available()
    return Run(*recipes.find(name, (home.recipes,))) if is_shipped else find_run(home, name, as_written=True)


def recipe_to_run(home: Home, name: str) -> Run:
    """Like `find_recipe`, but a run that an earlier release began with a shipped recipe keeps its name."""
    written = find_recipe(home, name)
    if (
        name not in recipes.available()
        or os.path.isfile(home.recipes / f"{name}.toml")
        or has_run_here(home, written.recipe)
    ):
        return written
    return next((run for run in runs_called(home, name) if began_outdated(home, run.recipe)), written)


def has_run_here(home: Home, recipe: Recipe) -> bool:
    """Whether the recipe has run in this home, or belongs to a run that has been continued here."""
    is_stored = any(each.recipe.swarm_id == recipe.swarm_id for each in stored_recipes(home))
    return is_stored or Lineage(recipe, home).recipe_of(recipe.swarm_id) is not None


def began_outdated(home: Home, recipe: Recipe) -> bool:
    """Whether the first recipe of this one's run is outdated."""
    first = Lineage(recipe, home).recipe_of(recipe.root_id)
    return (first[0] if first else recipe).is_outdated


def same_successor(home: Home, recipe: Recipe) -> Run | None:
    """Return the successor that `recipe` equals apart from [parent], as when a script rewrites the file."""
    # A successor that has not started yet is the founder's latest wish.
    runs = sorted(all_runs(home), key=lambda run: home.of(run.recipe.swarm_id).recipe_file.exists())
    for run in [] if recipe.is_successor else runs:
        # A successor inherits this key, whatever its file says.
        inherited = recipe.model_copy(update={"invite_only": run.recipe.invite_only})
        if run.recipe.is_successor and run.recipe.name == recipe.name and not changes(run.recipe, inherited):
            return run
        if run.recipe.root_id == recipe.root_id:  # it has a later run of its own
            break
    return None


def _with_id(home: Home, prefix: str) -> list[Run]:
    """Return the run whose id, or that of one of whose swarms, is the only one that starts so."""
    runs = all_runs(home)
    known = {each.recipe.swarm_id: each for each in (*stored_recipes(home), *runs)}
    known |= {run.recipe.root_id: run for run in runs}
    matches = [each for swarm, each in known.items() if swarm.hex().startswith(prefix.lower())]
    return [Run(*current_recipe(home, *matches[0]))] if len(matches) == 1 else []


def _chosen(home: Home, stored: Run) -> Run:
    return Run(*Lineage(stored.recipe, home).chosen() or stored)


def _read(file: Path) -> Run | None:
    with contextlib.suppress(ConfigError):
        return Run(*recipes.find(str(file)))
    return None
