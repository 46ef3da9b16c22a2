"""Check the options that say when a run ends, and let a decay of the rate follow that end."""

from tomlkit import TOMLDocument

from p2prl.errors import ConfigError
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe

KEY = "learner.last_version"
MAX_EPOCHS = 10**6


def check_epochs(epochs: object, settings: Settings) -> None:
    if epochs is None:
        return
    if not isinstance(epochs, int | float) or not 0 < epochs <= MAX_EPOCHS:
        raise ConfigError(f"{epochs!r} is not a valid number of epochs. Write a number above 0, like 3 or 0.5")
    if KEY in settings:
        raise ConfigError(f"the epochs and {KEY} both say when the run ends. Leave out one of them")


def extend_decay(document: TOMLDocument, before: Recipe, given: Settings, label: str, reporter: Reporter) -> None:
    """Let a rate that decayed until the run's end decay until its later end. Warn of any other steps at a rate of 0."""
    learner = recipe_of(document, label).learner
    if not learner.versions or 0 < learner.last_version <= learner.versions:
        return
    followed_the_end = learner.versions == before.learner.versions == before.learner.last_version
    if followed_the_end and "learner.versions" not in given:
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
