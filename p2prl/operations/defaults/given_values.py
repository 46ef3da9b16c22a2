"""Keep the batch, the rate and the last version that a founder gives from changing with the swarm."""

import contextlib

from tomlkit import TOMLDocument

from p2prl.errors import ConfigError
from p2prl.operations.defaults.epochs import count_steps, has_schedule
from p2prl.operations.defaults.presets import shape_of
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.recipe.rates import high_rate_warning, learning_rate, length_factor, low_rate_warning
from p2prl.runtime.paths import Home


def keep_as_given(home: Home, document: TOMLDocument, given: Settings, label: str, reporter: Reporter) -> None:
    """Adapt a document that has the `given` values, and warn of a rate that does not suit its model."""
    recipe = recipe_of(document, label)
    learner = recipe.learner
    is_open = learner.counts_rows and "learner.counts_rows" not in given
    if is_open and ("learner.last_version" in given or has_schedule(home, recipe)):
        count_steps(document)
    if "learner.learning_rate" not in given:
        return
    if learner.max_step_kl and learner.batch_growth > 1 and "learner.batch_growth" not in given:
        set_values(document, {"learner.batch_growth": 1})
        reporter.note(
            "learner.batch_growth = 1, so that no step exceeds your learning rate. To let the batch and the rate grow "
            f"when friends share the steps, set learner.batch_growth={learner.batch_growth}."
        )
    with contextlib.suppress(ConfigError):  # The model may not be here yet.
        size = shape_of(recipe.model.source, home).size
        if warning := low_rate_warning(recipe, size) or high_rate_warning(recipe, size):
            reporter.warn(warning)


def follow_length(home: Home, document: TOMLDocument, before: Recipe, given: Settings, reporter: Reporter) -> None:
    """Lower an automatic rate that was meant for shorter completions than the document allows."""
    recipe = recipe_of(document, "the edited recipe")
    rate = recipe.learner.learning_rate
    is_inherited = rate == before.learner.learning_rate and "learner.learning_rate" not in given
    if not (is_inherited and recipe.learner.max_step_kl) or length_factor(recipe) >= length_factor(before):
        return
    size = shape_of(recipe.model.source, home).size
    usual = learning_rate(recipe.model_copy(update={"learner": before.learner}), size)
    if usual < min(rate, learning_rate(before, size)):
        set_values(document, {"learner.learning_rate": usual})
        reporter.note(f"learner.learning_rate = {usual:g}: longer completions bear only smaller steps")
