"""Turn a number of epochs into the version with which a run ends."""

import math

from tomlkit import TOMLDocument

from p2prl.environments import inspection
from p2prl.environments.spec import spec_of
from p2prl.errors import ConfigError
from p2prl.founder_code.consent import reads_trainer_state
from p2prl.groups.row_order import has_row_order
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.inspector import ask_inspector
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home

KEY = "learner.last_version"
MAX_EPOCHS = 10**6


def check_epochs(epochs: object, settings: Settings) -> None:
    if epochs is None:
        return
    if not isinstance(epochs, int | float) or not 0 < epochs <= MAX_EPOCHS:
        raise ConfigError(f"{epochs!r} is not a valid number of epochs. Write a number above 0, like 3 or 0.5")
    if KEY in settings:
        raise ConfigError(f"the epochs and {KEY} both say when the run ends. Leave out one of them")


def set_epochs(home: Home, document: TOMLDocument, epochs: float, reporter: Reporter, first_step: int = 0) -> None:
    """Let the run end after so many passes over its training rows, counted from `first_step`. Raises ConfigError."""
    recipe = recipe_of(document, "the recipe")
    num_rows = None
    if len(recipe.environment.members) == 1:
        spec = spec_of(recipe.environment, data_folders((home.data, home.datasets)))
        num_rows = ask_inspector(home, inspection.ShowQuestion(spec, 1), inspection.ShowReply).num_prompts
    if not num_rows:
        raise ConfigError(f"epochs need a single data set, and this task generates or mixes prompts. Set {KEY} instead")
    batch_size = recipe.learner.groups_per_step
    last_version = first_step + max(1, math.ceil(round(epochs * num_rows) / batch_size))
    after = f", after version {first_step}" if first_step else ""
    set_values(document, {KEY: last_version})
    reporter.note(
        f"{KEY} = {last_version}: {epochs:g} times {num_rows:,} training rows, with {batch_size} in each step{after}"
    )
    count_steps(document)
    if recipe.defaults.counts_rows and recipe.learner.batch_growth > 1 and not has_schedule(home, recipe):
        set_values(document, {"learner.counts_rows": True})
        reporter.note("Where friends make the batches larger, the run ends after the same rows, in fewer versions.")
    if num_rows > 1 and not has_row_order(recipe, num_rows):
        reporter.warn(
            "This recipe draws its rows with replacement, so an epoch misses about a third of them. To reach them all, "
            "it needs revision = 2 or later, and no sampling.by_difficulty"
        )


def has_schedule(home: Home, recipe: Recipe) -> bool:
    """Whether the rate or the rewards depend on the step, so that the run needs all its steps."""
    return bool(recipe.learner.versions) or reads_trainer_state(recipe, home)


def count_steps(document: TOMLDocument) -> None:
    """Let the run end with exactly its `last_version`."""
    document.get("learner", {}).pop("counts_rows", None)


def extend_decay(document: TOMLDocument, before: Recipe, given: Settings, label: str, reporter: Reporter) -> None:
    """Let a rate that decayed until the run's end decay until its later end. Warn of any other steps at a rate of 0."""
    learner = recipe_of(document, label).learner
    if not learner.versions or 0 < learner.last_version <= learner.versions:
        return
    followed_the_end = learner.versions == before.learner.versions == before.learner.last_version
    if followed_the_end and before.defaults.extends_decay and "learner.versions" not in given:
        set_values(document, {"learner.versions": learner.last_version})
        ending = (
            "decays until the run's new end" if learner.last_version else "no longer decays, since the run has no end"
        )
        reporter.note(f"learner.versions = {learner.last_version}: the learning rate {ending}.")
    else:
        reporter.warn(
            f"The learning rate decays to 0 at learner.versions = {learner.versions}, so later steps learn nothing. "
            f"To train until the run ends, set learner.versions={learner.last_version}"
        )


def warn_if_epochs_change(before: Recipe, after: Recipe, reporter: Reporter) -> None:
    """Warn where a recipe keeps the end of its origin, but trains on another number of rows until then."""
    last_version = after.learner.last_version
    ratio = after.learner.groups_per_step / before.learner.groups_per_step
    if last_version and last_version == before.learner.last_version and ratio != 1:
        reporter.warn(
            f"The run still ends at version {last_version}, but each step now takes {ratio:.3g} times as many rows, which "
            f"changes the number of epochs. To choose the end anew, give that number or set {KEY}"
        )
