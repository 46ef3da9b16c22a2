"""The tables, images and demonstrations that a founder's home keeps, and the recipes that need them.

A recipe that has not run yet needs its data too, so the home notes where each new recipe was written.
"""

import contextlib
import filecmp
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from p2prl import recipe as recipes
from p2prl.errors import ConfigError, StoreError
from p2prl.node.storage.leftovers import Leftover
from p2prl.operations.inputs.data_source import copies_of, recall, whole_copy
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

# The names that a conversion gives. Any other file was put there by the user, and may be their only copy.
_CONVERTED = re.compile(r".+-[0-9a-f]{8}\.jsonl|[0-9a-f]{16}\.(images|demonstrations)")


def note_written(home: Home, recipe: Recipe, path: Path) -> None:
    with contextlib.suppress(OSError, StoreError):  # A recipe can be written without a home.
        replace_file(_note(home, recipe.swarm_id), bytes(path.absolute()))


def forget_written(home: Home, swarm: bytes) -> None:
    _note(home, swarm).unlink(missing_ok=True)


def delete_data(home: Home, root: bytes, texts: Collection[str], other_texts: Collection[str]) -> dict[Path, str]:
    """Delete the data that the recipes of the run `root` name in their `texts`, and other conversions of the same input.

    `other_texts` are the recipes of all other runs. Returns the files that stay, each with who needs it.
    """
    users = dict.fromkeys(other_texts, "another run") | _written_recipes(home, root)
    files = sorted(path for path in home.datasets.glob("*") if _CONVERTED.fullmatch(path.name))
    own = [path for path in files if any(path.stem in text for text in texts)]
    related = [path for path in files if path not in own and _has_same_input(home, path, own)]
    kept = {}
    for path in (*related, *own):  # The run's own go last, so that an interrupted deletion can be repeated.
        user = next((user for text, user in users.items() if path.stem in text), None)
        if user is None:
            Leftover("its data", (*copies_of(home, path.name), path)).delete()
        else:
            kept[path] = user
    return kept


def _has_same_input(home: Home, path: Path, others: Iterable[Path]) -> bool:
    """Choosing the columns and the test set leaves several tables of one input, and so does writing a recipe twice."""

    def source(file: Path) -> object:
        known = recall(home, file.name)
        return known and (known.train if file.suffix == ".images" else known.files)

    def whole(file: Path) -> Path:
        return copy if (copy := whole_copy(home, file.name)).is_file() else file

    own_source = source(path)
    return any(
        (own_source and own_source == source(other)) or filecmp.cmp(whole(path), whole(other), shallow=False)
        for other in others
    )


def _written_recipes(home: Home, root: bytes) -> dict[str, str]:
    """Return the path of each noted recipe by its text. The notes of files that are gone or are the run's own are removed."""
    written = {}
    for note in home.requests.glob("*.written"):
        path = note.read_text(errors="surrogateescape")
        try:
            text = Path(path).read_text("utf-8", errors="replace")
        except OSError:
            text = ""
        if text and not _is_of_run(path, root):
            written[text] = path
        else:
            note.unlink()
    return written


def _is_of_run(path: str, root: bytes) -> bool:
    try:
        return recipes.load(Path(path)).root_id == root
    except ConfigError:  # Its founder may be editing it.
        return False


def _note(home: Home, swarm: bytes) -> Path:
    return home.requests / f"{swarm.hex()}.written"
