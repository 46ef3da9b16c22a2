"""Edit a recipe's TOML, and keep its comments. Pure."""

import shlex
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import tomlkit
from tomlkit import TOMLDocument
from tomlkit.items import Table

from p2prl import recipe as recipes
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.releases import later_of

Settings = Mapping[str, Any]  # values by their dotted keys, like learner.lora.rank


def editable_copy(recipe_and_text: tuple[Recipe, str]) -> tuple[Recipe, TOMLDocument]:
    """Return the recipe with its text, to be changed: in the newest schema, with its comments, continuing no earlier run."""
    before, text = recipe_and_text
    document = tomlkit.parse(text)
    document["schema"] = recipes.SCHEMA
    document.pop("parent", None)
    # Make the old schema's implicit defaults explicit.
    for key, value in recipes.older_defaults(before.schema_).items():
        section, _, key = key.partition(".")
        values = getattr(before, section)
        if getattr(values, key) != type(values).model_fields[key].default:
            document.setdefault(section, {}).setdefault(key, value)
    return before, document


def recipe_of(document: TOMLDocument, origin: str) -> Recipe:
    """Raises ConfigError, which names `origin`."""
    return recipes.parse(tomlkit.dumps(document), origin)


def set_needs(document: TOMLDocument) -> None:
    """Write the oldest release that can run the recipe into it. It is never lowered."""
    document["needs"] = later_of(str(document.get("needs", "")), recipes.NEEDS)


def set_values(document: TOMLDocument, settings: Settings) -> None:
    """Set each value, and add the tables that its key leads through."""
    for path, value in settings.items():
        *sections, key = path.split(".")
        if path == "learner.lora.targets" and isinstance(value, str):  # as peft takes "all-linear"
            value = [value]
        table: Any = document
        for depth, section in enumerate(sections, 1):
            if section not in table:
                with _above_trailing_comments(table):
                    table[section] = tomlkit.table() if table is document else tomlkit.inline_table()
            table = table[section]
            if not isinstance(table, dict):
                name = ".".join(sections[:depth])
                raise ConfigError(f"{name} is not a section of a recipe. Write --set {shlex.quote(name)}=VALUE")
        if path == "environment.mix" and value:  # it replaces the single environment
            for other in ("name", "version", "params"):
                if f"environment.{other}" not in settings:
                    table.pop(other, None)
        # Merge, since the clip range is tuned for the existing options.
        if path == "objective.options" and isinstance(value, dict) and value:
            table.setdefault(key, value).update(value)
        else:
            with _above_trailing_comments(table):
                table[key] = value


def replace_objective(document: TOMLDocument, values: Mapping[str, Any]) -> None:
    """Replace all keys of the objective."""
    objective = document.setdefault("objective", {})
    options = tomlkit.inline_table()
    options.update(values.get("options", {}))
    with _above_trailing_comments(objective):
        objective.update({**values, "options": options})
    for key in set(objective) - set(values):
        del objective[key]


@contextmanager
def _above_trailing_comments(table: object) -> Generator[None]:
    """Add keys above the comments at a table's end, which describe the next table."""
    body = table.value.body if isinstance(table, Table) else []
    trailing = []
    while body and body[-1][0] is None:
        trailing.append(body.pop())
    yield
    body.extend(reversed(trailing))
