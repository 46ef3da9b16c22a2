"""Convert an outdated recipe to today's rules. `recipe/outdated.py` tells what is outdated."""

import shlex

import tomlkit
from tomlkit import TOMLDocument

from p2prl.core.runs import Run, has_run_here
from p2prl.errors import ConfigError
from p2prl.models.load import keep_path_here
from p2prl.operations.document import Settings, editable_copy, recipe_of, set_needs, set_values
from p2prl.operations.inputs.raw_data import convert_raw_data
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import dotted
from p2prl.recipe import REVISION, Recipe
from p2prl.recipe.outdated import RETIRED_KEYS, RETIRED_OBJECTIVES, rounds_to_nearest, why_outdated
from p2prl.recipe.presets import TOOL_REVISION
from p2prl.recipe.sections import AUTO, USUAL_SURPLUS
from p2prl.runtime.paths import Home

MERGED_ANEW = (
    "The adapter was merged by rounding to the nearest value, which dropped its smallest changes. It is now merged without "
    "that bias, so the model differs a little from the one that was scored."
)


def upgrade(home: Home, run: Run, reporter: Reporter, *, keeps_task: bool = True) -> TOMLDocument:
    """Return an editable copy of a recipe with today's rules and no local path. Its task and hyperparameters stay."""
    recipe, document = editable_copy(run)
    for key in RETIRED_KEYS:
        document.pop(key, None)
    if (source := keep_path_here(recipe.model.source, home.models)) != recipe.model.source:
        set_values(document, {"model.source": source})
    if recipe.is_outdated:
        document["revision"] = REVISION
        set_needs(document)
        if recipe.has_tools:
            set_values(document, {"tools.revision": TOOL_REVISION})
        if objective := RETIRED_OBJECTIVES.get(recipe.objective.name):
            set_values(document, {"objective.name": objective})
        if recipe.learner.surplus != AUTO and recipe.learner.surplus > USUAL_SURPLUS:  # More used to count as that.
            set_values(document, {"learner.surplus": USUAL_SURPLUS})
        convert_raw_data(home, document, recipe, reporter, keeps_task=keeps_task)
    return document


def upgraded(home: Home, recipe: Recipe, text: str, reporter: Reporter) -> Run:
    """Return the recipe by which to sample and score. It keeps its id, under which the home has its files from peers."""
    if not recipe.is_outdated:
        return Run(recipe, text)
    reporter.note(f"{recipe.name} is outdated, since {why_outdated(recipe)}. These results follow today's rules.")
    document = upgrade(home, Run(recipe, text), reporter)
    current = recipe_of(document, recipe.name).model_copy(update={"parent": recipe.parent})
    vars(current)["swarm_id"] = recipe.swarm_id
    return Run(current, tomlkit.dumps(document))


def warn_of_other_merge(parent: Recipe, reporter: Reporter) -> None:
    if parent.learner.training == "lora" and rounds_to_nearest(parent):
        reporter.warn(MERGED_ANEW)


def check_settings(settings: Settings, params: Settings) -> None:
    """Refuse options that ask for the rules of an earlier release."""
    given = dotted(settings)
    for key, value in (("revision", REVISION), ("tools.revision", TOOL_REVISION)):
        if given.get(key, value) != value:
            raise ConfigError(f"there is only one set of rules, so {key} is always {value}. Leave that setting out")
    if params.get("revision") == 1:
        raise ConfigError("the graders of revision 1 misjudged answers, and are gone. Leave that parameter out")
    if objective := RETIRED_OBJECTIVES.get(str(given.get("objective.name"))):
        raise ConfigError(f"{given['objective.name']} is gone. Set objective.name={objective}, which replaces it")


def check_current(recipe: Recipe) -> None:
    """Refuse a recipe that its options have left outdated."""
    if why := why_outdated(recipe):
        raise ConfigError(f"{recipe.name} would be outdated, since {why}. Name data with --data, and not with --set")


def check_may_begin(home: Home, name: str, recipe: Recipe) -> None:
    """Refuse to begin a run without today's rules or without an owner. `name` is what the user has called the recipe."""
    if not (recipe.is_outdated or recipe.is_open_to_all) or has_run_here(home, recipe):
        return
    why = why_outdated(recipe) or "without invite_only = true, anybody who finds its node could change the model"
    file = shlex.quote(name)
    convert = f"swarm create {file} --name" if recipe.learner.founder else f"recipe new --from {file}"
    raise ConfigError(
        f"no new run can begin with {name}, since {why}. To join a swarm that has it already, run a member's invite. "
        f"To convert it: {home.command} {convert} {shlex.quote(recipe.name[:60] + '-new')}"
    )


def check_may_train(home: Home, name: str, recipe: Recipe) -> None:
    """Refuse an outdated recipe, and name the command that continues its run or converts its file."""
    check_may_begin(home, name, recipe)
    if why := why_outdated(recipe):
        raise ConfigError(
            f"{recipe.name} is outdated, since {why}. To train it on under today's rules: {home.command} recipe continue "
            f"--from {recipe.run_id}"
        )
