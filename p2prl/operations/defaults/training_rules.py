"""The rules of `resolve.py` that say how a recipe trains: its objective, optimiser, kind of training, batch and rate."""

import contextlib
from collections.abc import Mapping
from typing import Any

from p2prl import recipe as recipes
from p2prl.errors import ConfigError
from p2prl.operations.defaults import training_choice
from p2prl.operations.defaults.draft import Choice, Draft
from p2prl.operations.defaults.gpus import fit
from p2prl.operations.document import Settings, replace_objective, set_values
from p2prl.operations.settings import dotted
from p2prl.recipe import presets
from p2prl.recipe.outdated import UNUSED_KEYS
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB
from p2prl.recipe.rates import rate_warning
from p2prl.recipe.sections import AUTO, MAX_SURPLUS
from p2prl.recipe.warm_start import FULL_RATE

RATE = "learner.learning_rate"
WARMUP = "learner.warmup_steps"
FOLLOWS_GRADIENTS = "the trainer then measures which rate the task bears"
GROWTH = "learner.batch_growth"
OPTIONS = "objective.options."
BATCH_KEYS = ("groups_per_step", "longest_wait_s", "max_in_flight", "micro_batch_tokens")
MICRO_BATCH_TOKENS = 8192
SURPLUS = "learner.surplus"
SCREENING = "learner.screening"
FOR_CARDS = "so that these computers can learn"


def _is_tiny(draft: Draft) -> bool:
    return draft.facts.source.startswith("builtin:")


def _replaces_tiny(draft: Draft) -> bool:
    return draft.origin.model.source.startswith("builtin:") and not _is_tiny(draft)


def _has_model(draft: Draft) -> bool:
    """One starter leaves the model to its founder, and has only zeros for a hash."""
    return draft.facts.names_model or bool(draft.origin.model.hash.strip("0"))


# -- objective and optimiser ------------------------------------------------------------------------------------------


def keys_selecting_objective(source: str, settings: Settings) -> list[str]:
    """Return the settings that select `gepo_vcpo` for a real model without its name.

    The default objective has no clip and no such options, so they would have no effect there.
    """
    if source.startswith("builtin:") or "objective.name" in settings:
        return []
    keys = [key for key in settings if key in ("objective.clip", "objective.baseline") or key.startswith(OPTIONS)]
    if isinstance(table := settings.get("objective.options"), Mapping):
        keys += [OPTIONS + option for option in table]
    return [key for key in keys if key.removeprefix(OPTIONS) not in (*presets.HUB_OBJECTIVE["options"], "explore")]


def objective_preset(draft: Draft) -> dict[str, Any] | None:
    """Return the preset of a fresh recipe's objective, if the one that is asked for has any."""
    is_clipped = _is_tiny(draft) or keys_selecting_objective(draft.facts.source, draft.given)
    default = presets.TINY_OBJECTIVE if is_clipped else presets.HUB_OBJECTIVE
    preset = presets.OBJECTIVES.get(str(draft.given.get("objective.name", default["name"])))
    return preset if draft.facts.is_fresh else None


def objective(draft: Draft) -> None:
    origin = draft.origin.objective
    if preset := objective_preset(draft):
        if keys := keys_selecting_objective(draft.facts.source, draft.given):
            draft.warn(
                f"Because of {' and '.join(keys)}, the objective is {preset['name']} and not the default, "
                f"{presets.HUB_OBJECTIVE['name']}. To choose it yourself, set objective.name"
            )
        replace_objective(draft.edit(), preset)
        draft.reasons["objective"] = Choice(preset, "default", f"it belongs to the preset of {preset['name']}")
    else:
        if draft.given.get("objective.name", origin.name) != origin.name:
            draft.drop("objective.clip")  # These belong to the old objective.
            draft.drop("objective.options")
        if draft.facts.is_fresh:
            draft.choose("objective.step_unsolved", False, "this objective may still learn from a solved batch")
    is_real_task = draft.facts.has_task or (draft.facts.is_fresh and draft.origin.environment.name != FOR_BUILTIN)
    if is_real_task and origin.step_unsolved:
        variants = {
            "step_size": ("segments", "it also works with long completions"),
            "solved": ("best", "it also works for a task that never gives a reward of 1"),
        }
        for key, (value, why) in variants.items():
            if key not in draft.document.get("objective", {}):
                draft.choose(f"objective.{key}", value, why)
    set_values(draft.edit(), {key: value for key, value in draft.given.items() if key.partition(".")[0] == "objective"})


def _has_tiny_learner(draft: Draft) -> bool:
    is_preset = objective_preset(draft) is presets.TINY_OBJECTIVE
    return _is_tiny(draft) and is_preset and draft.given.get("learner.optimiser") != "adamw"


def optimiser(draft: Draft) -> None:
    if _replaces_tiny(draft) and draft.origin.learner.optimiser != "adamw":
        draft.choose("learner.optimiser", "adamw", "schedule_free has been measured only with the built-in model")
    elif _has_tiny_learner(draft):
        draft.choose(
            "learner.optimiser", presets.TINY_LEARNER["optimiser"], "the built-in model learns fastest with it"
        )


def plain_values(draft: Draft) -> None:
    for key, (value, why) in presets.PLAIN_VALUES.items() if draft.facts.is_fresh else ():
        draft.choose(key, value, why)


def long_runs(draft: Draft) -> None:
    if draft.facts.is_fresh and not _is_tiny(draft):
        draft.choose("learner.checkpoint_every", presets.CHECKPOINT_EVERY, "frequent checkpoints would wear out an SSD")


def surplus(draft: Draft) -> None:
    """This comes before `unused_keys` drops a retired key whose cap it takes over."""
    learner = draft.recipe.learner
    is_dropped = (
        draft.facts.edited is None and (learner.screening > 1 or learner.fill_step) and not draft.facts.is_fresh
    )
    if SCREENING in draft.given or is_dropped:
        cap = learner.screening if SCREENING in draft.given else learner.max_surplus
        draft.choose(SURPLUS, AUTO if cap == MAX_SURPLUS else cap, "it takes the place of a retired key")
    elif draft.facts.is_fresh:
        draft.choose(SURPLUS, AUTO, "spare rollouts can replace groups without a gradient")


# -- the kind of training, and the batch ------------------------------------------------------------------------------


def batch_and_cards(draft: Draft) -> None:
    """This comes before the model is downloaded, since the cards decide whether it has 4 bits."""
    _choose_batch(draft)
    if draft.facts.cards is not None:
        _prefer_adapter(draft, draft.facts.source)
        _fit_cards(draft)


def kind_of_training(draft: Draft) -> None:
    """An adapter allows a larger batch, and only small gradients are worth sharing."""
    facts = draft.facts
    _prefer_adapter(draft, draft.recipe.model.source)
    if _chooses_training(draft):
        recipe = draft.recipe
        hardware = facts.lookups.machine() if _has_new_model(draft) and facts.cards is None else None
        choice = training_choice.choose_training(
            recipe, facts.lookups.shape(recipe.model.source), hardware, draft.given
        )
        for key, why in training_choice.REASONS.items():
            if key in choice.values:
                draft.choose(f"learner.{key}", choice.values[key], why)
        for note in choice.notes:
            draft.note(note)
    learner = draft.recipe.learner
    if learner.training == "lora" != draft.origin.learner.training and "part_share" not in learner.model_fields_set:
        draft.choose("learner.part_share", 1.0, training_choice.REASONS["part_share"])


def _choose_batch(draft: Draft) -> None:
    origin = draft.origin
    max_in_flight = origin.learner.max_in_flight
    if _replaces_tiny(draft) and draft.facts.is_fresh:
        learner = recipes.find(FOR_HUB)[0].learner
        max_in_flight = learner.max_in_flight
        for key in BATCH_KEYS:
            draft.choose(f"learner.{key}", getattr(learner, key), "it suits a pretrained model")
    if draft.facts.is_fresh and draft.recipe.learner.micro_batch_tokens < MICRO_BATCH_TOKENS:
        draft.choose("learner.micro_batch_tokens", MICRO_BATCH_TOKENS, "it keeps a GPU busy, and a usual group whole")
    groups_per_step = draft.given.get("learner.groups_per_step")
    if isinstance(groups_per_step, int) and groups_per_step > max_in_flight:
        draft.choose("learner.max_in_flight", groups_per_step, "one worker must be able to fill your batch")
    if groups_per_step is not None and origin.learner.batch_growth > 1:
        draft.choose(GROWTH, 1, "you have given the batch size")
    if draft.facts.is_fresh and not _is_tiny(draft) and origin.learner.compute == "float32":
        draft.choose("learner.compute", presets.COMPUTE, "bfloat16 is faster where the hardware has it")


def _prefer_adapter(draft: Draft, source: str) -> None:
    """A copy of a founder's recipe keeps its kind of training, unless it gets another model, or is told otherwise."""
    recipe = draft.recipe
    facts = draft.facts
    is_same_model = source.partition("@")[0] == draft.origin.model.source.partition("@")[0]
    is_new_model = _has_model(draft) if facts.is_fresh else facts.names_model and not is_same_model
    is_changed = is_new_model or recipe.learner.training != draft.origin.learner.training
    if is_changed and not source.startswith("builtin:"):
        for key, value in training_choice.prefer_adapter(recipe, facts.lookups.shape(source), draft.given).items():
            is_batch = key in BATCH_KEYS
            why = (
                "a GPU is busy only with a large batch"
                if is_batch
                else "friends can share the steps of a small adapter"
            )
            draft.choose(f"learner.{key}", value, why)


def _fit_cards(draft: Draft) -> None:
    facts = draft.facts
    draft.fit = fit(draft.recipe, facts.lookups.shape(facts.source), facts.cards or [])
    for key, value in draft.fit.changes.items():
        if getattr(draft.recipe.learner, key) != value:
            draft.overrule(f"learner.{key}", value, "your cards need it")
            draft.note(f"learner.{key} = {value}: {FOR_CARDS}")


def _has_new_model(draft: Draft) -> bool:
    return draft.facts.names_model and (draft.facts.is_fresh or draft.recipe.model.hash != draft.origin.model.hash)


def _chooses_training(draft: Draft) -> bool:
    """Whether the origin's kind of training and rate were made for another model or kind."""
    recipe = draft.recipe
    is_changed = _has_new_model(draft) or recipe.learner.training != draft.origin.learner.training
    return (is_changed or (draft.facts.is_fresh and _has_model(draft))) and not _is_tiny(draft)


def successors_batch(draft: Draft) -> None:
    if "learner.groups_per_step" in draft.given and draft.recipe.learner.batch_growth > 1:
        draft.choose(GROWTH, 1, "you have given the batch size")


# -- the learning rate ------------------------------------------------------------------------------------------------


def unused_keys(draft: Draft) -> None:
    """A successor keeps those that it inherits, so that its run goes on as it was."""
    is_new = draft.facts.edited is None
    was_automatic = draft.recipe.learner.max_step_kl > 0
    replacements = {"learner.max_step_kl": RATE, SCREENING: SURPLUS, "learner.fill_step": SURPLUS}
    written = dotted(draft.document.unwrap())
    for key, why in UNUSED_KEYS.items():
        if key in draft.given and key in written:
            draft.warn(f"{key} is retired, since {why}. Leave it out")
        if is_new or key in draft.given or replacements.get(key) in draft.given:
            draft.drop(key)
    if was_automatic and not draft.recipe.learner.max_step_kl:
        draft.choose(RATE, AUTO, FOLLOWS_GRADIENTS)


def rate(draft: Draft) -> None:
    if _is_tiny(draft) and draft.facts.is_fresh:
        measured = presets.TINY_LEARNER["learning_rate"] if _has_tiny_learner(draft) else presets.TINY_ADAMW_RATE
        draft.choose(RATE, measured, "it was measured with this model")
    elif _chooses_training(draft):
        draft.choose(RATE, AUTO, FOLLOWS_GRADIENTS)
        learner = draft.recipe.learner
        if learner.optimiser == "adamw" and not learner.warmup_steps:
            draft.choose(WARMUP, presets.WARMUP_STEPS, "the first steps of a new optimiser are the largest")


def rate_of_warm_start(draft: Draft) -> None:
    recipe = draft.recipe
    is_new = draft.facts.edited is None or not draft.origin.warm_start.hash
    is_open = recipe.warm_start.hash and is_new and not recipe.warm_start.learning_rate
    is_automatic = recipe.learner.learning_rate == AUTO
    # A constant rate would otherwise be the warm start's too.
    is_given = RATE in draft.given and not is_automatic and not _is_tiny(draft)
    if is_open and recipe.learner.training == "full" and (is_automatic or is_given):
        with contextlib.suppress(ConfigError):  # The model may not be here yet.
            if draft.facts.lookups.shape(recipe.model.source).size <= training_choice.SENDABLE:
                draft.choose("warm_start.learning_rate", presets.TINY_WARM_START_RATE, "so small a model needs it")
            elif is_given:
                draft.choose("warm_start.learning_rate", FULL_RATE, "the rate that you gave is for the later steps")


def given_rate(draft: Draft) -> None:
    if RATE not in draft.given:
        return
    recipe = draft.recipe
    with contextlib.suppress(ConfigError):  # The model may not be here yet.
        if warning := rate_warning(recipe.learner, draft.facts.lookups.shape(recipe.model.source).size):
            draft.warn(warning)
