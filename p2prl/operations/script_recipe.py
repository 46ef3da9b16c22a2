"""Write the recipe of a script, which must go on with its swarm when it runs again under a later release.

The request is tried with each revision that a run of its name has. Within a revision, `request_hash.py` finds its recipe.
"""

import contextlib
from dataclasses import replace

from p2prl import recipe as recipes
from p2prl.core.lineage import changes, incompatibility
from p2prl.errors import ConfigError
from p2prl.operations.checks.trial import PROPOSED_KEYS
from p2prl.operations.defaults.trl_config import names_functions, names_weights, translate
from p2prl.operations.new_recipe import NewRecipe, RecipeRequest, check_free, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.operations.request_hash import hash_options
from p2prl.recipe import REVISION, Recipe
from p2prl.recipe.revisions import DEFAULTS
from p2prl.runtime.paths import Home


def script_recipe(home: Home, request: RecipeRequest, reporter: Reporter) -> NewRecipe:
    """Like `new_recipe`, but keep an earlier revision where the same request has founded a swarm with it."""
    check_free(request.path)
    request = replace(request, options_hash=hash_options(request))
    runs = _known_runs(home, request) if "revision" not in request.settings else []
    # A successor may have another revision than the recipe that began its run.
    possible = {each for run in runs for each in (DEFAULTS if run.is_successor else [run.revision])}
    earlier = sorted(possible - {REVISION}, reverse=True)
    if not earlier:
        return new_recipe(home, request, reporter)
    current = _draft(home, request)
    is_current = current is not None and any(_has_founded(request, current, run) for run in runs)
    for revision in () if is_current else earlier:
        older = replace(request, settings={**request.settings, "revision": revision})
        draft = _draft(home, older)
        if draft is not None and any(_has_founded(request, draft, run) for run in runs):
            made = new_recipe(home, older, reporter)
            reporter.warn(_advice(home, request, draft, current))
            if mistakes := _mistranslated(request, draft, current):
                reporter.warn(f"That release mistranslated TRL's config, so this swarm differs from it in {mistakes}.")
            return made
    return new_recipe(home, request, reporter)


def _advice(home: Home, request: RecipeRequest, kept: Recipe, current: Recipe | None) -> str:
    unsettable = ("environment.", "invite_only")
    better = [each for each in changes(kept, current) if not each.startswith(unsettable)] if current else []
    option = f'settings={{"revision": {REVISION}}}' if request.replaces else f"--set revision={REVISION}"
    remedy = f"To begin a new run with them, add {option}."
    if current and not incompatibility(kept, current):
        remedy += f" To keep the weights, set them with: {home.command} recipe continue --set KEY=VALUE"
    return (
        "This recipe keeps the settings of an earlier release, so that its swarm goes on. A new recipe has better ones: "
        f"{'; '.join(better) or f'revision {REVISION}'}. {remedy}"
    )


def _mistranslated(request: RecipeRequest, kept: Recipe, current: Recipe | None) -> str:
    """Name the settings in which the kept recipe does not do what TRL's config says."""
    config = request.trl_config
    found = []
    if names_functions(config) and current and current.reward.functions != kept.reward.functions:
        found.append("the choice of reward functions")
    elif names_weights(config) and (current is None or current.reward.all_weights != kept.reward.all_weights):
        found.append("the order of the reward weights")
    if "objective.name" in translate(config, objective=request.settings.get("objective.name")).settings and current:
        loss = kept.objective
        high = 0.28 if loss.name == "cispo" else loss.clip
        implied = {"level": "token", "scale": "raw" if loss.name == "dr_grpo" else "group", "clip_high": high}
        in_effect = implied | loss.options
        if loss.name != current.objective.name or not current.objective.options.items() <= in_effect.items():
            found.append("the loss, its clip or the scaling of advantages")
    return " and in ".join(found)


def _known_runs(home: Home, request: RecipeRequest) -> list[Recipe]:
    """Return the earliest known recipe of each run that has the request's name."""
    known = []
    for path in filter(None, (request.replaces, home.last_recipe, *home.recipe_files())):
        with contextlib.suppress(ConfigError):
            known.append(recipes.load(path))
    known.sort(key=lambda recipe: -recipe.parent.generation)
    return list({recipe.root_id: recipe for recipe in known if recipe.name == request.name}.values())


def _has_founded(request: RecipeRequest, draft: Recipe, run: Recipe) -> bool:
    """Whether the run began with this draft, which a shell script may have tuned with `recipe try --write`."""
    differing = {change.partition(":")[0] for change in changes(draft, run)}
    is_tuned = request.replaces is None and differing <= PROPOSED_KEYS - request.settings.keys()
    return draft.swarm_id == run.root_id or is_tuned


def _draft(home: Home, request: RecipeRequest) -> Recipe | None:
    """Return the recipe of a request, without a word, a file or a call of its code; None if it is refused."""
    try:
        return new_recipe(home, replace(request, is_draft=True), Reporter()).recipe
    except ConfigError:
        return None
