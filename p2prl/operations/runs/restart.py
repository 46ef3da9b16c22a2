"""Tell a founder, before a recipe starts, if it will not train what they may expect."""

import shlex

from p2prl.core.lineage import Lineage, changes, incompatibility
from p2prl.core.runs import Run, all_runs, began_outdated, runs_called
from p2prl.errors import ConfigError, StoreError
from p2prl.node.storage.stored_versions import versions_of
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home


def restart_warning(home: Home, name: str, recipe: Recipe) -> str:
    """Return a warning if the recipe looks like an edit of a run here and would start from the base model, else ""."""
    lineage = Lineage(recipe, home)
    command = f"{home.command} recipe continue {shlex.quote(name)}"
    is_signed = lineage.recipe_of(recipe.swarm_id) is not None
    if not is_signed and any(link.recipe.parent == recipe.parent for link in lineage.links.values()):
        raise ConfigError(
            f"{name} was edited after it continued a run. As it is, it would start again from version {recipe.start.step}, "
            f"without the members. To go on from the newest version with your edit: {command}"
        )
    before = None if is_signed else _run_before(home, recipe)
    if before is None:
        return ""
    step = newest_step(home, before.recipe)
    advice = f"To go on from version {step} with this recipe instead: {command} --from {before.id}"
    if incompatibility(before.recipe, recipe):
        advice = (
            f"To begin with them, export them with --recipe {before.id}, and write a recipe with --model folder:DIR"
        )
    differences = "; ".join(changes(before.recipe, recipe)) or "schema or needs"
    return (
        f"{name} differs from the run {before.label}, which is at version {step}, in {differences}. It would start "
        f"a new swarm from the base model, without that one's members. The trained weights stay on this disk.\n  {advice}"
    )


def check_no_restart(home: Home, name: str, recipe: Recipe) -> None:
    """Where nobody can be asked, refuse to begin at version 0 in place of a run that an earlier release began."""
    before = _run_before(home, recipe)
    if before and before in runs_called(home, recipe.name) and began_outdated(home, before.recipe):
        raise ConfigError(
            f"{restart_warning(home, name, recipe)}\n  To begin a new run, write the recipe with another name, or set "
            f"attempt={before.recipe.attempt + 1}"
        )


def _run_before(home: Home, recipe: Recipe) -> Run | None:
    """Return the trained run of which an untrained recipe seems to be an edit."""
    if recipe.is_successor or newest_step(home, recipe):
        return None
    last_of_model = [run for run in all_runs(home)[:1] if run.recipe.model.hash == recipe.model.hash]
    similar = runs_called(home, recipe.name) or last_of_model
    if similar and similar[0].recipe.swarm_id == recipe.swarm_id:  # the founder has been told
        return None
    before = next((run for run in similar if newest_step(home, run.recipe)), None)
    return before if before and before.recipe.attempt >= recipe.attempt else None


def repeat_notice(home: Home, recipe: Recipe) -> str:
    """Return how to repeat the recipe's run, if that is finished or has trained under another name; else ""."""
    runs = all_runs(home)
    run = next((run for run in runs if run.recipe.root_id == recipe.root_id), None)
    if run is None or not (step := newest_step(home, run.recipe)):
        return ""
    is_renamed = run not in runs_called(home, recipe.name)
    is_finished = versions_of(home, *run).is_finished
    if not is_renamed and not is_finished:
        return ""
    subject = (
        f"{recipe.name} differs only in its name, so it is the run {run.label}, which" if is_renamed else run.label
    )
    state = f"has finished at version {step}, and trains no further" if is_finished else f"goes on from version {step}"
    attempt = 1 + max(each.recipe.attempt for each in runs)
    return (
        f"{subject} {state}. To repeat it from the start, write the recipe with --set attempt={attempt}, "
        f'or in a script with settings={{"attempt": {attempt}}}'
    )


def newest_step(home: Home, recipe: Recipe) -> int:
    try:
        return versions_of(home, recipe, "").head.step
    except StoreError:  # the node repairs its store when it starts
        return 0
