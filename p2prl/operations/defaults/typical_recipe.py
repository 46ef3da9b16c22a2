"""The recipes that a starter gives without a founder's model or data: for the demo, for plans and for benchmarks."""

import tomlkit
from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.models.shape import SMOLLM2, Shape
from p2prl.operations.defaults.facts import Facts, KnownShape
from p2prl.operations.defaults.resolve import resolve
from p2prl.operations.document import Settings, editable_copy, set_needs, set_values
from p2prl.recipe import Recipe
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB
from p2prl.recipe.sections import ALL_LINEAR, LINEAR_LAYERS


def typical_recipe(shape: Shape, settings: Settings) -> Recipe:
    """Return what `recipe new` writes for a model of the Hub with this shape. Its model and task remain the starter's."""
    starter, document = editable_copy(recipes.find(FOR_HUB))
    document["revision"] = recipes.REVISION
    if set(shape.all_linear) != set(LINEAR_LAYERS):
        set_values(document, {"learner.lora.targets": [ALL_LINEAR]})
    facts = Facts(
        lookups=KnownShape(shape),
        label=FOR_HUB,
        source=starter.model.source,
        is_from_starter=True,
        names_model=True,
        is_prepared=True,
    )
    return resolve(document, starter, settings, facts).recipe


def with_presets(document: TOMLDocument, starter: Recipe) -> TOMLDocument:
    """Return a starter's document with the current settings, but its own kind of training."""
    facts = Facts(lookups=KnownShape(SMOLLM2), label=starter.name, source=starter.model.source, is_from_starter=True)
    return resolve(document, starter, {"revision": recipes.REVISION}, facts).document


def demo_recipe() -> str:
    """Return the text of the built-in model's recipe, with the settings that `recipe new` gives it."""
    starter, document = editable_copy(recipes.find(FOR_BUILTIN))
    document = with_presets(document, starter)
    set_needs(document, FOR_BUILTIN)
    return tomlkit.dumps(document)
