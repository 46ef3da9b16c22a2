"""The settings that `recipe new` writes for a model from the Hub, worked out from the model's shape alone."""

from p2prl import recipe as recipes
from p2prl.models.shape import Shape
from p2prl.operations import document
from p2prl.operations.defaults.presets import FOR_HUB, write_presets
from p2prl.operations.defaults.training_choice import choose_training, prefer_adapter
from p2prl.recipe.sections import ALL_LINEAR, LINEAR_LAYERS


def typical_recipe(shape: Shape, settings: document.Settings) -> recipes.Recipe:
    """Return a recipe for plans and benchmarks, with the founder's `settings`. Its model and task remain the starter's."""
    starter, draft = document.editable_copy(recipes.find(FOR_HUB))
    write_presets(draft, starter)
    if set(shape.all_linear) != set(LINEAR_LAYERS):
        document.set_values(draft, {"learner.lora.targets": [ALL_LINEAR]})
    document.set_values(draft, settings)

    def with_learner(values: document.Settings) -> recipes.Recipe:
        document.set_values(draft, {f"learner.{key}": value for key, value in values.items()})
        return document.recipe_of(draft, FOR_HUB)

    recipe = with_learner(prefer_adapter(with_learner({}), shape, settings))
    return with_learner(choose_training(recipe, shape, None, settings).values)
