"""Remember where the values of a recipe came from, for `recipe show`. The record stays in the founder's home."""

import contextlib
import glob
from pathlib import Path

import msgspec

from p2prl.errors import StoreError
from p2prl.operations.defaults.draft import EDITED, Choice, values_of
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

FIRST_TO_CHANGE = """\
# What you may want to change first (`p2prl recipe show FILE` explains every value):
#   sampling.max_new_tokens   leaves room for a right answer, and should not leave much more
#   learner.last_version      ends the run; without it, the run goes on until you stop it
#   learner.learning_rate     needs no tuning as "auto"; a number makes it constant
"""


def remember_choices(home: Home, recipe: Recipe, choices: dict[str, Choice], origin: Recipe) -> None:
    """A value that is inherited from a recipe of the same name keeps the explanation that it had there."""
    earlier = recall_choices(home, origin) if origin.name == recipe.name else {}
    kept = {key: earlier[key] for key, each in choices.items() if each.source == "inherited" and key in earlier}
    with contextlib.suppress(OSError, StoreError):  # A recipe can be written without a home.
        home.create()
        replace_file(
            home.requests / f"{recipe.name}.{recipe.swarm_id.hex()[:8]}.choices", msgspec.json.encode(choices | kept)
        )


def recall_choices(home: Home, recipe: Recipe) -> dict[str, Choice]:
    """Return the closest record of a recipe with this name and model, or nothing. Other values count as given."""
    values = values_of(recipe)
    records = map(_read, home.requests.glob(f"{glob.escape(recipe.name)}.*.choices"))
    matches = ({key: each for key, each in record.items() if (key, each.value) in values.items()} for record in records)
    closest = max((match for match in matches if "model.hash" in match), key=len, default=None)
    others = {key: Choice(value, "given", f"{EDITED} or written elsewhere") for key, value in values.items()}
    return {} if closest is None else others | closest


def explained(choice: Choice) -> str:
    if choice.source == "inherited":
        return f"Inherited from {choice.why}."
    return f"{'Given' if choice.source == 'given' else 'The default'}{f', since {choice.why}' if choice.why else ''}."


def _read(path: Path) -> dict[str, Choice]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Choice])
    except OSError, msgspec.MsgspecError:
        return {}
