"""Change a recipe from a benchmark's command line."""

from collections.abc import Iterable

import tomlkit
from tomlkit import TOMLDocument

from p2prl.operations.document import recipe_of, set_values
from p2prl.recipe import Recipe


def with_changes(document: TOMLDocument, changes: Iterable[str], name: str) -> Recipe:
    """Write each KEY=VALUE into the document, and return its recipe. Errors call it `name`."""
    for key, _, text in (change.partition("=") for change in changes):
        try:
            value = tomlkit.value(text).unwrap()
        except ValueError:  # a word without quotes
            value = text
        set_values(document, {key: value})
    return recipe_of(document, name)
