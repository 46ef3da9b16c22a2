"""Try a changed objective, and warn of settings that it ignores."""

import asyncio
from collections.abc import Container

from p2prl.node.startup.base_model import try_objective
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe


def check_changed_objective(recipe: Recipe, chosen: Container[str], reporter: Reporter) -> None:
    """Raise ConfigError if the objective can't train. `chosen` has the keys that the user has set."""
    section = recipe.objective
    for key in asyncio.run(try_objective(recipe)):
        if f"objective.{key}" not in chosen:
            continue
        if key in section.options:
            reporter.warn(
                f"objective.{key} has no effect, since objective.options.{key} overrides it. Set that instead"
            )
        else:
            reporter.warn(
                f"objective.{key} has no effect, since {section.name} has no such option. "
                "To choose another objective, set objective.name"
            )
