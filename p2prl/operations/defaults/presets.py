"""Decide which of the current defaults in `recipe/presets.py` a new recipe gets."""

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.models.load import model_folder
from p2prl.models.shape import SMOLLM2, Shape, find_shape
from p2prl.operations.document import Settings, editable_copy, replace_objective, set_needs, set_values
from p2prl.recipe import Recipe, presets
from p2prl.recipe.revisions import Defaults, defaults_of
from p2prl.runtime.paths import Home

# The starter recipes. They keep older settings, so that their swarm ids don't change.
FOR_BUILTIN = "addition"
FOR_HUB = "smollm2-chain-sum"
SMALL = "school-maths"
LARGE = "qwen-five-tasks"
SMALL_RATE = 3e-5  # this and the next are the learning rates of the shipped recipes for a model of 135M parameters
LORA_RATE = 3e-4
BATCH_KEYS = ("groups_per_step", "longest_wait_s", "max_in_flight", "micro_batch_tokens")
OPTIONS = "objective.options."
# Whoever sets one of these has said what a surplus is for, and gets exactly that.
OWN_SURPLUS_RULES = ("learner.screening", "learner.fill_step", "sampling.hard_group_size")


def is_starter(recipe: Recipe) -> bool:
    """Whether the recipe has the settings of a starter, whatever its name and file."""
    return any(recipe.swarm_id == recipes.find(name)[0].swarm_id for name in (FOR_BUILTIN, FOR_HUB, SMALL, LARGE))


def shape_of(source: str, home: Home) -> Shape:
    """Like `find_shape`, but a starter can be copied without a connection to the Hub."""
    is_starters = source == recipes.find(FOR_HUB)[0].model.source
    return (
        SMOLLM2 if is_starters and not model_folder(source, home.models).is_dir() else find_shape(source, home.models)
    )


def demo_recipe() -> str:
    """Return the text of the built-in model's recipe, with the settings that `recipe new` gives it."""
    origin, document = editable_copy(recipes.find(FOR_BUILTIN))
    write_presets(document, origin)
    set_needs(document, FOR_BUILTIN)
    return tomlkit.dumps(document)


def write_presets(document: TOMLDocument, starter: Recipe) -> None:
    """Replace the older settings of a starter in its document."""
    values = apply_presets(starter, starter.model.source, {}, from_starter=True)
    document["revision"] = recipes.REVISION
    replace_objective(document, values.pop("objective"))
    set_values(document, values)


def keys_selecting_objective(source: str, settings: Settings) -> list[str]:
    """Return the settings that select `gepo_vcpo` for a real model without its name.

    The current default lacks them, and commands that have them were written for 0.3.0, where `gepo_vcpo` was the default.
    """
    if source.startswith("builtin:") or "objective.name" in settings:
        return []
    keys = [key for key in settings if key in ("objective.clip", "objective.baseline") or key.startswith(OPTIONS)]
    if isinstance(table := settings.get("objective.options"), Mapping):
        keys += [OPTIONS + option for option in table]
    return [key for key in keys if key.removeprefix(OPTIONS) not in (*presets.HUB_OBJECTIVE["options"], "explore")]


def asked_defaults(settings: Settings) -> Defaults:
    """Return the defaults of the revision that the settings name, or else the newest."""
    return defaults_of(settings.get("revision"))


def _objective_preset(source: str, settings: Settings) -> dict[str, Any] | None:
    """Return the preset of the objective that the settings ask for, if it has one."""
    is_clipped = source.startswith("builtin:") or keys_selecting_objective(source, settings)
    default = presets.TINY_OBJECTIVE if is_clipped else asked_defaults(settings).hub_objective
    return presets.OBJECTIVES.get(str(settings.get("objective.name", default["name"])))


def apply_presets(origin: Recipe, source: str, settings: Settings, *, from_starter: bool) -> dict[str, Any]:
    """Return the values that replace those of `origin` in a new recipe for the model `source`. Pure.

    The user's `settings` are applied afterwards. The key "objective" stands for that whole section.
    """
    values: dict[str, Any] = {}
    is_tiny = source.startswith("builtin:")
    defaults = asked_defaults(settings)
    is_like_hub = from_starter and not is_tiny and defaults.treats_folders_like_hub
    if origin.model.source.startswith("builtin:") and not is_tiny:
        is_lora = settings.get("learner.training", origin.learner.training) == "lora"
        values["learner.optimiser"] = "adamw"
        values["learner.learning_rate"] = LORA_RATE if is_lora else SMALL_RATE
        if is_like_hub:
            learner = recipes.find(FOR_HUB)[0].learner
            values |= {f"learner.{key}": getattr(learner, key) for key in BATCH_KEYS}
    groups_per_step = settings.get("learner.groups_per_step")
    max_in_flight = values.get("learner.max_in_flight", origin.learner.max_in_flight)
    if isinstance(groups_per_step, int) and groups_per_step > max_in_flight:
        values["learner.max_in_flight"] = groups_per_step  # or a worker could not keep up with the learner
    if groups_per_step is not None and origin.learner.batch_growth > 1:
        values["learner.batch_growth"] = 1
    if not defaults.shares_steps and origin.has_sharing_formats:  # older leaders share every step
        values |= {"learner.committee": 1, "learner.batch_growth": 1}
    if not from_starter:
        return values
    values["learner.max_age"] = presets.MAX_AGE
    values["learner.screening"] = presets.SCREENING if is_tiny else presets.HUB_SCREENING
    values["learner.relative_grad_norm"] = presets.RELATIVE_GRAD_NORM
    values["learner.steady"] = True
    if not is_tiny:
        values["learner.checkpoint_every"] = presets.CHECKPOINT_EVERY
        if settings.keys().isdisjoint(OWN_SURPLUS_RULES):
            values["learner.surplus"] = defaults.hub_surplus
    if objective := _objective_preset(source, settings):
        values["objective"] = objective
        if is_tiny and objective is presets.TINY_OBJECTIVE and settings.get("learner.optimiser") != "adamw":
            values |= {f"learner.{key}": value for key, value in presets.TINY_LEARNER.items()}
    elif defaults.clears_step_unsolved:
        # The unsolved share would give a solved batch a rate of 0, although this objective may learn from it.
        values["objective.step_unsolved"] = False
    has_one_learner = settings.get("learner.committee", origin.learner.committee) == 1
    may_round = has_one_learner or defaults.shares_steps
    if (is_like_hub or source.startswith("hf:")) and may_round and origin.learner.compute == "float32":
        values["learner.compute"] = presets.COMPUTE
    return values
