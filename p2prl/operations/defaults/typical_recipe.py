"""The recipes that a starter gives without a founder's model or data: for plans and for benchmarks."""

from p2prl.models.shape import Shape
from p2prl.operations.defaults.draft import Draft
from p2prl.operations.defaults.facts import Facts, KnownShape
from p2prl.operations.defaults.resolve import resolve
from p2prl.operations.defaults.starters import fresh_document
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.recipe import Recipe
from p2prl.recipe.presets import FOR_HUB
from p2prl.recipe.sections import ALL_LINEAR, LINEAR_LAYERS


def typical_recipe(shape: Shape, settings: Settings) -> Recipe:
    """Return what `recipe new` writes for a model of the Hub with this shape. Its model and task remain the starter's."""
    return typical_draft(FOR_HUB, shape, settings).recipe


def typical_draft(starter: str, shape: Shape, settings: Settings) -> Draft:
    document = fresh_document(starter)
    if set(shape.all_linear) != set(LINEAR_LAYERS):
        set_values(document, {"learner.lora.targets": [ALL_LINEAR]})
    origin = recipe_of(document, starter)
    facts = Facts(lookups=KnownShape(shape), label=starter, source=origin.model.source, is_fresh=True, names_model=True)
    return resolve(document, origin, settings, facts)
