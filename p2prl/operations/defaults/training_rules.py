"""The rules of `resolve.py` that say how a recipe trains: its objective, optimiser, kind of training, batch and rate."""

import contextlib
from collections.abc import Mapping
from typing import Any

from p2prl import recipe as recipes
from p2prl.errors import ConfigError
from p2prl.operations.defaults import training_choice
from p2prl.operations.defaults.draft import Choice, Draft
from p2prl.operations.defaults.gpus import fit
from p2prl.operations.document import Settings, drop_objective_comment, replace_objective, set_values
from p2prl.recipe import Recipe, presets, rates
from p2prl.recipe.presets import FOR_HUB
from p2prl.recipe.revisions import defaults_of
from p2prl.recipe.sections import SURPLUS_SCREENING

RATE = "learner.learning_rate"
GROWTH = "learner.batch_growth"
OPTIONS = "objective.options."
BATCH_KEYS = ("groups_per_step", "longest_wait_s", "max_in_flight", "micro_batch_tokens")
# Whoever sets one of these has said what a surplus is for, and gets exactly that.
OWN_SURPLUS_RULES = ("learner.screening", "learner.fill_step", "sampling.hard_group_size")
FOR_CARDS = "so that these computers can learn"


def _is_tiny(draft: Draft) -> bool:
    return draft.facts.source.startswith("builtin:")


def _replaces_tiny(draft: Draft) -> bool:
    return draft.origin.model.source.startswith("builtin:") and not _is_tiny(draft)


def _is_like_hub(draft: Draft) -> bool:
    return draft.facts.is_from_starter and not _is_tiny(draft) and draft.asked.treats_folders_like_hub


# -- objective and optimiser ------------------------------------------------------------------------------------------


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


def objective_preset(draft: Draft) -> dict[str, Any] | None:
    """Return the preset that replaces a starter's objective, if the one that is asked for has any."""
    is_clipped = _is_tiny(draft) or keys_selecting_objective(draft.facts.source, draft.given)
    default = presets.TINY_OBJECTIVE if is_clipped else draft.asked.hub_objective
    preset = presets.OBJECTIVES.get(str(draft.given.get("objective.name", default["name"])))
    return preset if draft.facts.is_from_starter else None


def objective(draft: Draft) -> None:
    origin = draft.origin.objective
    if preset := objective_preset(draft):
        if keys := keys_selecting_objective(draft.facts.source, draft.given):
            draft.warn(
                f"Because of {' and '.join(keys)}, the objective is {preset['name']} and not the default, "
                f"{draft.asked.hub_objective['name']}. To choose it yourself, set objective.name"
            )
        replace_objective(draft.edit(), preset)
        draft.reasons["objective"] = Choice(preset, "default", f"it belongs to the preset of {preset['name']}")
    else:
        if draft.given.get("objective.name", origin.name) != origin.name:
            draft.drop("objective.clip")  # These belong to the old objective.
            draft.drop("objective.options")
            if draft.facts.is_from_starter:  # A founder's own comments stay.
                drop_objective_comment(draft.edit())
        if draft.facts.is_from_starter and draft.asked.clears_step_unsolved:
            draft.preset("objective.step_unsolved", False, "this objective may still learn from a solved batch")
    if draft.facts.has_task and origin.step_unsolved:
        variants = {
            "step_size": ("segments", "it also works with long completions"),
            "solved": ("best", "it also works for a task that never gives a reward of 1"),
        }
        for key, (value, why) in variants.items():
            if key not in draft.document.get("objective", {}):
                draft.preset(f"objective.{key}", value, why)
    set_values(draft.edit(), {key: value for key, value in draft.given.items() if key.partition(".")[0] == "objective"})


def _has_tiny_learner(draft: Draft) -> bool:
    is_preset = objective_preset(draft) is presets.TINY_OBJECTIVE
    return _is_tiny(draft) and is_preset and draft.given.get("learner.optimiser") != "adamw"


def optimiser(draft: Draft) -> None:
    if _replaces_tiny(draft):
        draft.preset("learner.optimiser", "adamw", "schedule_free has been measured only with the built-in model")
    elif _has_tiny_learner(draft):
        draft.preset(
            "learner.optimiser", presets.TINY_LEARNER["optimiser"], "the built-in model learns fastest with it"
        )


def plain_values(draft: Draft) -> None:
    """A starter keeps the values of its own release, so that its swarm id stays. A copy gets the current ones."""
    for key, (value, why) in draft.asked.plain_values.items() if draft.facts.is_from_starter else ():
        draft.preset(key, value, why)


def long_runs(draft: Draft) -> None:
    if not draft.facts.is_from_starter:
        return
    if _is_tiny(draft):
        draft.preset("learner.screening", presets.SCREENING, "spare rollouts can replace groups without a gradient")
        return
    draft.preset("learner.screening", presets.HUB_SCREENING, "a surplus screens already")
    draft.preset("learner.checkpoint_every", presets.CHECKPOINT_EVERY, "frequent checkpoints would wear out an SSD")
    if draft.given.keys().isdisjoint(OWN_SURPLUS_RULES):
        # With more, a leader before 0.7 asks for groups that may have more episodes than a server has sessions.
        surplus = SURPLUS_SCREENING if draft.facts.has_server else draft.asked.hub_surplus
        draft.preset("learner.surplus", surplus, "spare rollouts can replace groups without a gradient")


# -- the kind of training, and the batch ------------------------------------------------------------------------------


def kind_and_batch(draft: Draft) -> None:
    """These depend on each other: an adapter allows a larger batch, and only small gradients are worth sharing."""
    facts = draft.facts
    _preset_batch(draft)
    if facts.cards is not None:
        _prefer_adapter(draft, facts.source)
        _fit_cards(draft)
    if not facts.is_prepared:
        return
    _prefer_adapter(draft, draft.recipe.model.source)
    if _chooses_training(draft):
        recipe = _with_starting_rate(draft)
        if facts.epochs is not None and not recipe.defaults.counts_rows:  # The run's end keeps its batch from growing.
            recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"last_version": 1})})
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
    if draft.recipe.defaults.keeps_given_values:
        _keep_batch_with_given_rate(draft)


def _preset_batch(draft: Draft) -> None:
    origin = draft.origin
    max_in_flight = origin.learner.max_in_flight
    if _replaces_tiny(draft) and _is_like_hub(draft):
        learner = recipes.find(FOR_HUB)[0].learner
        max_in_flight = learner.max_in_flight
        for key in BATCH_KEYS:
            draft.preset(f"learner.{key}", getattr(learner, key), "it suits a pretrained model")
    groups_per_step = draft.given.get("learner.groups_per_step")
    if isinstance(groups_per_step, int) and groups_per_step > max_in_flight:
        draft.preset("learner.max_in_flight", groups_per_step, "one worker must be able to fill your batch")
    if groups_per_step is not None and origin.learner.batch_growth > 1:
        draft.preset(GROWTH, 1, "you have given the batch size")
    if not draft.asked.shares_steps and origin.has_sharing_formats:
        for key in ("learner.committee", GROWTH):
            draft.preset(key, 1, "leaders of that revision would share every step")
    has_one_learner = draft.given.get("learner.committee", origin.learner.committee) == 1
    is_pretrained = _is_like_hub(draft) or (draft.facts.is_from_starter and draft.facts.source.startswith("hf:"))
    if is_pretrained and (has_one_learner or draft.asked.shares_steps) and origin.learner.compute == "float32":
        draft.preset("learner.compute", presets.COMPUTE, "bfloat16 is faster where the hardware has it")


def _prefer_adapter(draft: Draft, source: str) -> None:
    """A copy of a founder's recipe keeps its kind of training, unless it gets another model, or is told otherwise."""
    recipe = draft.recipe
    facts = draft.facts
    is_same_model = source.partition("@")[0] == draft.origin.model.source.partition("@")[0]
    has_model = facts.names_model or source.startswith("hf:")  # One starter has only a placeholder.
    is_new_model = has_model and (facts.is_from_starter or not is_same_model)
    is_changed = is_new_model or recipe.learner.training != draft.origin.learner.training
    if recipe.defaults.prefers_adapter and is_changed and not source.startswith("builtin:"):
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
    if draft.fit is None:
        draft.fit = fit(_with_starting_rate(draft), facts.lookups.shape(facts.source), facts.cards or [])
    for key, value in draft.fit.changes.items():
        if getattr(draft.recipe.learner, key) != value:
            draft.overrule(f"learner.{key}", value, "your cards need it")
            draft.note(f"learner.{key} = {value}: {FOR_CARDS}")


def _has_new_model(draft: Draft) -> bool:
    return draft.facts.names_model and (
        draft.facts.is_from_starter or draft.recipe.model.hash != draft.origin.model.hash
    )


def _chooses_training(draft: Draft) -> bool:
    """Whether the origin's kind of training and rate were made for another model or kind."""
    recipe = draft.recipe
    is_changed = _has_new_model(draft) or recipe.learner.training != draft.origin.learner.training
    return recipe.defaults.chooses_training and is_changed and not recipe.model.source.startswith("builtin:")


def _keep_batch_with_given_rate(draft: Draft) -> None:
    learner = draft.recipe.learner
    if RATE in draft.given and learner.max_step_kl and learner.batch_growth > 1 and GROWTH not in draft.given:
        draft.choose(GROWTH, 1, "a larger batch would raise the learning rate that you have given")
        draft.note(
            f"{GROWTH} = 1, so that no step exceeds your learning rate. To let the batch and the rate grow "
            f"when friends share the steps, set {GROWTH}={learner.batch_growth}."
        )


def successors_batch(draft: Draft) -> None:
    if "learner.groups_per_step" in draft.given and draft.recipe.learner.batch_growth > 1:
        draft.choose(GROWTH, 1, "you have given the batch size")
    _keep_batch_with_given_rate(draft)


# -- the learning rate ------------------------------------------------------------------------------------------------


def release_rate(draft: Draft) -> None:
    """Drop an inherited `max_step_kl` that contradicts the given values, before those are written."""
    can_adapt = draft.given.get("learner.optimiser", "adamw") == "adamw"
    is_fixed = RATE in draft.given and not defaults_of(draft.document.get("revision", 1)).copies_adapt_rate
    if can_adapt and not is_fixed:
        return
    limit = draft.origin.learner.max_step_kl
    draft.drop("learner.max_step_kl")
    if limit and can_adapt and "learner.max_step_kl" not in draft.given:
        draft.note(
            f"Your learning rate is used as given. The copy lacks learner.max_step_kl = {limit}, which adapts the "
            "rate to each step."
        )


def _starting_rate(draft: Draft) -> float | None:
    """Return what replaces a starter's rate for another kind of model, unless the rate is chosen by the model's size."""
    if RATE in draft.given or "learner" in draft.given:
        return None
    if _replaces_tiny(draft):
        is_lora = draft.given.get("learner.training", draft.origin.learner.training) == "lora"
        return rates.LORA_RATE if is_lora else rates.SMALL_RATE
    return presets.TINY_LEARNER["learning_rate"] if _has_tiny_learner(draft) else None


def _with_starting_rate(draft: Draft) -> Recipe:
    """A plan estimates the size of deltas by the rate."""
    recipe = draft.recipe
    learning_rate = _starting_rate(draft) or recipe.learner.learning_rate
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"learning_rate": learning_rate})})


def rate(draft: Draft) -> None:
    facts = draft.facts
    if starting := _starting_rate(draft):
        draft.choose(RATE, starting, "it was measured with such a model")
    if not facts.is_prepared:
        return
    recipe = draft.recipe
    if facts.cards is not None and not recipe.defaults.chooses_training and RATE not in draft.given:
        value, why = rates.rule_of_thumb(recipe, facts.lookups.shape(facts.source).size)
        if value != recipe.learner.learning_rate:
            draft.choose(RATE, value, f"it is {why}")
            draft.note(f"{RATE} = {value}: {why}")
    if _chooses_training(draft):
        size = facts.lookups.shape(recipe.model.source).size
        for key, value in training_choice.automatic_rate(recipe, size, draft.given).items():
            draft.choose(f"learner.{key}", value, training_choice.RATE_REASONS[key])
    elif recipe.learner.max_step_kl and training_choice.changes_rate(draft.recipe, draft.origin):
        size = facts.lookups.shape(recipe.model.source).size
        for key, value in training_choice.follow_batch(draft.recipe, draft.origin, size).items():
            if f"learner.{key}" not in draft.given and value != getattr(draft.recipe.learner, key):
                draft.choose(f"learner.{key}", value, training_choice.FOLLOWS_BATCH)
                draft.note(f"learner.{key} = {value}: {training_choice.FOLLOWS_BATCH}")
        _follow_length(draft, draft.origin)
    if recipe.defaults.keeps_given_values:
        _warn_of_given_rate(draft)


def successors_rate(draft: Draft) -> None:
    for before in filter(None, (draft.facts.edited, draft.origin)):
        _follow_length(draft, before)
    _warn_of_given_rate(draft)


def _follow_length(draft: Draft, before: Recipe) -> None:
    """Lower an automatic rate that was meant for shorter completions than the draft allows."""
    recipe = draft.recipe
    is_inherited = recipe.learner.learning_rate == before.learner.learning_rate and RATE not in draft.given
    if not (is_inherited and recipe.learner.max_step_kl) or rates.length_factor(recipe) >= rates.length_factor(before):
        return
    size = draft.facts.lookups.shape(recipe.model.source).size
    usual = rates.learning_rate(recipe.model_copy(update={"learner": before.learner}), size)
    if usual < min(recipe.learner.learning_rate, rates.learning_rate(before, size)):
        why = "longer completions bear only smaller steps"
        draft.choose(RATE, usual, why)
        draft.note(f"{RATE} = {usual:g}: {why}")


def _warn_of_given_rate(draft: Draft) -> None:
    if RATE not in draft.given:
        return
    recipe = draft.recipe
    with contextlib.suppress(ConfigError):  # The model may not be here yet.
        size = draft.facts.lookups.shape(recipe.model.source).size
        if warning := rates.low_rate_warning(recipe, size) or rates.high_rate_warning(recipe, size):
            draft.warn(warning)
