"""Apply TRL's config to a request for a recipe. All other options of the request override it."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2prl.operations.defaults.draft import Draft
from p2prl.operations.defaults.training_rules import WARMUP
from p2prl.operations.defaults.trl_config import Translation, names_functions, translate
from p2prl.operations.defaults.trl_rewards import choose_rewards
from p2prl.operations.document import Settings, set_values
from p2prl.operations.inputs.reward_file import split_choice
from p2prl.operations.recipe_request import RecipeRequest
from p2prl.operations.reporter import Reporter


def with_trl_config(request: RecipeRequest) -> RecipeRequest:
    """Return the request with the config's values among its settings, as far as they don't depend on the run's end."""
    translation = _translate(request)
    has_end = request.epochs is not None or "learner.last_version" in request.settings
    settings = {**_trl_settings(request, translation), **request.settings}
    return replace(request, settings=settings, epochs=request.epochs if has_end else translation.epochs)


def given_weights(
    request: RecipeRequest, weights: dict[str, float], tools: Mapping[str, Any], reporter: Reporter
) -> dict[str, float]:
    """Return the reward functions' weights as the settings or TRL's config change them."""
    given = request.settings.get("reward.weights")
    if isinstance(given, list) and len(given) == len(weights) and all(type(each) in (int, float) for each in given):
        return dict(zip(weights, given, strict=True))
    is_open = given is None and not request.reward_weights and "reward.weights" not in _translate(request).settings
    # An environment or an agent adds its reward to those that the config lists.
    own = {tools.get(key, "").rpartition(":")[2] for key in ("environment", "agent")}
    listed = [name for name in weights if name not in own]
    config = request.trl_config
    if not (is_open and listed and names_functions(config)):
        return weights
    choice = split_choice(request.reward or "")
    rewards = choose_rewards(config, weights, listed, are_named=bool(choice and choice[1]))
    if rewards.warning:
        reporter.warn(rewards.warning)
    return rewards.weights


def weigh_rewards(request: RecipeRequest, reporter: Reporter, draft: Draft) -> None:
    """A rule: apply the config to the reward functions of a recipe that is copied."""
    recipe = draft.recipe
    weights = dict(zip(recipe.reward.functions, recipe.reward.all_weights, strict=True))
    untold = Reporter() if request.has_code else reporter  # New code has had its warning when it was read.
    if (given := given_weights(request, weights, recipe.tools.model_dump(), untold)) != weights:
        set_values(draft.edit(), {"reward.functions": [*given], "reward.weights": [*given.values()]})


def follow_schedule(request: RecipeRequest, draft: Draft) -> None:
    """A rule: set what the config gives as a share of the run, whose end is known by now. Then report on the config."""
    recipe = draft.recipe
    translation = _translate(request, recipe.learner.last_version)
    settings = _trl_settings(request, translation)
    early = _translate(request).settings
    for key in (key for key in settings if key not in early):
        draft.overrule(key, settings[key], "TRL's config says so")
    if not recipe.learner.has_automatic_rate:  # Otherwise the config asks only for some of TRL's training.
        draft.choose("learner.undoes_collapses", False, "TRL goes on with its rate, whatever the score does")
        if WARMUP in draft.reasons and WARMUP not in settings:
            draft.choose(WARMUP, 0, "TRL's config has no warm-up")
    if settings.get("learner.versions"):
        draft.drop("learner.counts_rows")  # The run then ends with exactly its `last_version`.
    listed = ", ".join(f"{key}={value!s:.80}" for key, value in settings.items())
    draft.note(
        f"TRL's config gives {listed or 'no further setting'}. The objective is {recipe.objective.name} (objective.name)."
    )
    if request.trl_config.get("use_peft") and "learner.lora.targets" not in {*settings, *request.settings}:
        draft.note(
            "The adapter covers all linear layers. Without target_modules, peft would adapt fewer, usually q_proj and "
            "v_proj. To choose them, set learner.lora.targets."
        )
    if translation.left_out:
        draft.warn("These settings of TRL are not applied:")
    for line in translation.report:
        draft.note(line)


def _trl_settings(request: RecipeRequest, translation: Translation) -> Settings:
    """Return the translated settings that no other option overrides."""
    options = {
        "environment.system": request.system,
        "reward.weights": request.reward_weights or None,
        "learner.last_version": request.epochs,
    }
    overridden = (*request.settings, *(key for key, value in options.items() if value is not None))
    return {key: value for key, value in translation.settings.items() if not key.startswith(overridden)}


def _translate(request: RecipeRequest, last_version: int = 0) -> Translation:
    return translate(request.trl_config, last_version, request.settings.get("objective.name"))
