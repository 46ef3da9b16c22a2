"""Make an `Objective` from the recipe's [objective] section, and try it before any step.

`objective.options` override the section's `clip` and `baseline`, which go to every objective that accepts them. "none"
stands for None, which TOML can't express. An objective checks its values when it is called, so `check_objective` calls it
on a small batch in two micro-batches, as a step does.
"""

import torch

from p2prl.errors import BatchError, ConfigError
from p2prl.learning_signal import EqualRewards
from p2prl.objectives.batch import Batch, segment_log_ratio
from p2prl.objectives.objective import Objective
from p2prl.objectives.registry import BUILT_IN, find_objective
from p2prl.recipe import Recipe
from p2prl.trainer.logprobs import interpolate_prox


def recipe_objective(recipe: Recipe) -> Objective:
    section = recipe.objective
    objective = find_objective(section.name)
    if section.step_size == "segments":  # Measure the effective sample size over short token segments.
        objective = objective.with_log_weights(lambda batch, logp, _: segment_log_ratio(batch, logp))
    common = {"clip": section.clip, "baseline": section.baseline, "max_length": recipe.max_sampled_tokens}
    overrides = {name: None if value == "none" else value for name, value in section.options.items()}
    return objective.with_options(
        {name: value for name, value in common.items() if name in objective.options} | overrides
    )


def equal_rewards_of(recipe: Recipe) -> EqualRewards:
    """Return which groups with equal rewards have a gradient."""
    if recipe.objective.kl_base or recipe.objective.entropy_floor:
        return EqualRewards(all=True)
    objective = recipe_objective(recipe)
    return EqualRewards(all=not objective.ignores_equal_rewards, short_failures=objective.explores)


def ignored_keys(recipe: Recipe) -> list[str]:
    """Return those of the keys `clip` and `baseline` that the objective lacks, or that `objective.options` override."""
    options = find_objective(recipe.objective.name).options
    return [key for key in ("clip", "baseline") if key not in options or key in recipe.objective.options]


def check_objective(recipe: Recipe) -> None:
    """Raise ConfigError when no step could be made with the recipe's objective, options and proximal policy."""
    objective = recipe_objective(recipe)
    prox = recipe.objective.prox
    if objective.name == "m2po" and prox == "a3po":
        raise ConfigError(
            "m2po ranks all tokens of a step by their proximal policy, and 'a3po' gives that one micro-batch at a time; "
            "set objective.prox = 'recompute'"
        )
    defaults = BUILT_IN[objective.name].options if objective.name in BUILT_IN else {}
    for name, value in objective.options.items():  # Any text, even "False", would count as true.
        if isinstance(defaults.get(name), bool) and isinstance(value, str) and value.lower() != "true":
            raise ConfigError(f"objective {objective.name}: {name} is the text {value!r}; write true or false")
    try:
        for loss in _trial(objective, prox):
            if not loss.isfinite():
                raise ConfigError(f"the loss is {loss.item()} with the options {objective.options}")
    except BatchError as error:
        raise ConfigError(f"{error}; set objective.prox = 'recompute' in the recipe") from error
    except ConfigError as error:
        raise ConfigError(f"objective {objective.name}: {error}") from None
    except (TypeError, ValueError, ArithmeticError, RuntimeError) as error:
        raise ConfigError(
            f"the objective {objective.name} can't use the options {recipe.objective.options or objective.options}: "
            f"{error}. Correct them, or leave them out to get the defaults"
        ) from error


def _trial(objective: Objective, prox: str) -> list[torch.Tensor]:
    """Return the losses of two groups of two completions of two tokens."""
    logp = torch.tensor([[-0.9, -1.2], [-1.1, -0.7], [-1.0, -1.4], [-0.8, -1.3]])
    batch = Batch(
        group=torch.tensor([0, 0, 1, 1]),
        mask=torch.ones(4, 2, dtype=torch.bool),
        behavior_logp=torch.full((4, 2), -1.0),
        reward=torch.tensor([0.0, 1.0, 1.0, 0.0]),
        age=torch.tensor([[0, 1], [0, 2], [3, 3], [4, 4]]),
        prox_logp=logp.clone() if prox == "recompute" else None,
    ).prepare()
    losses = []
    for rows in ([0, 1], [2, 3]):
        part = batch.split(rows)
        leaf = logp[rows].clone().requires_grad_()
        losses.append(objective(interpolate_prox(part, leaf) if prox == "a3po" else part, leaf)[0].detach())
    return losses
