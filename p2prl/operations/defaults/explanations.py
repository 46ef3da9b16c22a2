"""Remember where the values of a recipe came from, for `recipe show`. The record stays in the founder's home."""

import contextlib
from pathlib import Path
from typing import Any

import msgspec

from p2prl.errors import StoreError
from p2prl.operations.defaults.draft import Choice
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

FIRST_TO_CHANGE = """\
# What you may want to change first (`p2prl recipe show FILE` explains every value):
#   sampling.max_new_tokens   leaves room for a right answer, and should not leave much more
#   learner.last_version      ends the run; without it, the run goes on until you stop it
#   learner.learning_rate     can be halved if the score falls; twice a good rate can make a run collapse
"""


def remember_choices(home: Home, recipe: Recipe, choices: dict[str, Choice]) -> None:
    """A value that is inherited keeps the explanation that it had under the same name."""
    earlier = _read(home, recipe)
    kept = {key: earlier[key] for key, each in choices.items() if each.source == "inherited" and key in earlier}
    merged = choices | {key: each for key, each in kept.items() if each.value == choices[key].value}
    with contextlib.suppress(OSError, StoreError):  # A recipe can be written without a home.
        home.create()
        replace_file(_record(home, recipe), msgspec.json.encode(merged))


def recall_choices(home: Home, recipe: Recipe) -> dict[str, Choice]:
    """Return nothing for a recipe that this home has not written. A value that was edited since counts as given."""
    stored = _read(home, recipe)
    if not stored or stored["model.hash"].value != recipe.model.hash:
        return {}
    values: dict[str, Any] = dotted(recipe.model_dump(mode="json", by_alias=True))
    edited = {key: Choice(value, "given", "the file was edited") for key, value in values.items()}
    return edited | {key: each for key, each in stored.items() if key in values and each.value == values[key]}


def explained(choice: Choice) -> str:
    if choice.source == "inherited":
        return f"Inherited from {choice.why}."
    return f"{'Given' if choice.source == 'given' else 'The default'}{f', since {choice.why}' if choice.why else ''}."


def _read(home: Home, recipe: Recipe) -> dict[str, Choice]:
    try:
        stored = msgspec.json.decode(_record(home, recipe).read_bytes(), type=dict[str, Choice])
    except (OSError, msgspec.MsgspecError):
        return {}
    return stored if "model.hash" in stored else {}


def _record(home: Home, recipe: Recipe) -> Path:
    return home.requests / f"{recipe.name}.choices"
