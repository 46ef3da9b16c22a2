"""Shipped tasks with plain settings that never change: AdamW at a fixed rate, one learner, and no owner.

Measurements and tests of a single mechanism use them, so that a new default moves no figure. No real node can begin with one.
"""

from pathlib import Path

from p2prl import recipe as recipes

FOLDER = Path(__file__).parent


def plain_recipe(name: str, folders: tuple[Path, ...] = ()) -> tuple[recipes.Recipe, str]:
    """Like `recipe.find`, but the recipes of this folder go before the shipped ones."""
    return recipes.find(name, (*folders, FOLDER))
