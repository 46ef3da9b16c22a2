"""The starter recipes, from which a new one is made. They keep older settings, so that their swarm ids don't change."""

from p2prl import recipe as recipes
from p2prl.models.load import model_folder
from p2prl.models.shape import SMOLLM2, Shape, find_shape
from p2prl.recipe import Recipe
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB
from p2prl.runtime.paths import Home

SMALL = "school-maths"
LARGE = "qwen-five-tasks"


def is_starter(recipe: Recipe) -> bool:
    """Whether the recipe has the settings of a starter, whatever its name and file."""
    return any(recipe.swarm_id == recipes.find(name)[0].swarm_id for name in (FOR_BUILTIN, FOR_HUB, SMALL, LARGE))


def shape_of(source: str, home: Home) -> Shape:
    """Like `find_shape`, but a starter can be copied without a connection to the Hub."""
    is_starters = source == recipes.find(FOR_HUB)[0].model.source
    return (
        SMOLLM2 if is_starters and not model_folder(source, home.models).is_dir() else find_shape(source, home.models)
    )
