"""Apply the `reward_funcs` and `reward_weights` of TRL's config to a recipe's reward functions. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from p2prl.errors import ConfigError
from p2prl.operations.defaults.trl_config import names_weights, weights_by_function


class Rewards(NamedTuple):
    weights: dict[str, float]  # by function
    warning: str = ""


def choose_rewards(
    config: Mapping[str, Any], weights: dict[str, float], listed: Sequence[str], *, are_named: bool
) -> Rewards:
    """Return the functions to train on. Raises ConfigError.

    The config chooses among the `listed` ones of `weights`, unless they `are_named` by the founder one by one.
    """
    try:
        chosen = weights_by_function(config, listed)
    except ConfigError as error:
        if not names_weights(config):
            return Rewards(weights, f"All reward functions are used. {error}")
        if not (paired := _by_position(config["reward_weights"], listed)):
            raise
        pairs = ", ".join(f"{name}={weight:g}" for name, weight in paired.items())
        return Rewards(weights | paired, f"The reward weights are taken by position, as {pairs}. {error}")
    if names_weights(config):
        weights = weights | chosen
    others = [name for name in listed if name not in chosen]
    if not others:
        return Rewards(weights)
    lacks = f"TRL's reward_funcs lacks {', '.join(others)}"
    if are_named:
        return Rewards(
            weights, f"{lacks}. All functions that you have named are used, so pass only those that you want."
        )
    kept = {name: weight for name, weight in weights.items() if name not in others}
    return Rewards(kept, f"{lacks}, so the rewards are only {', '.join(kept)}.")


def _by_position(numbers: Sequence[Any], functions: Sequence[str]) -> dict[str, float]:
    try:
        return dict(zip(functions, map(float, numbers), strict=True))
    except TypeError, ValueError:
        return {}
