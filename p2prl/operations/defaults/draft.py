"""A recipe while `resolve.py` settles its values, with where each one came from. Pure."""

import copy
from typing import Any, Literal, NamedTuple

from tomlkit import TOMLDocument

from p2prl.operations.defaults.facts import Facts
from p2prl.operations.defaults.gpus import Fit
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe

EDITED = "the file was edited"


def values_of(recipe: Recipe) -> dict[str, Any]:
    return dotted(recipe.model_dump(mode="json", by_alias=True))


class Choice(NamedTuple):
    """`why` follows the word "since". For an inherited value, it is the name of the other recipe."""

    value: Any
    source: Literal["given", "inherited", "default"]
    why: str = ""


class Message(NamedTuple):
    text: str
    is_warning: bool = False


class Draft:
    """`document` has the values that are inherited from `origin`, the task, and those that the founder has `given`."""

    def __init__(self, document: TOMLDocument, origin: Recipe, given: Settings, facts: Facts) -> None:
        self.document = copy.deepcopy(document)
        self.origin = origin
        self.given = given
        self.facts = facts
        self.reasons: dict[str, Choice] = {}  # This has each value that a rule has set.
        self.messages: list[Message] = []
        self.fit: Fit | None = None
        self.open_keys: tuple[str, ...] = ()  # These are the keys of the rule that is running.
        self._recipe: Recipe | None = None

    @property
    def recipe(self) -> Recipe:
        """The recipe with the values so far. Raises ConfigError."""
        if self._recipe is None:
            self._recipe = recipe_of(self.document, self.facts.label)
        return self._recipe

    def choose(self, key: str, value: Any, why: str) -> None:
        """Set a default, unless the key is given."""
        if key not in self.given:
            self._set(key, Choice(value, "default", why))

    def overrule(self, key: str, value: Any, why: str) -> None:
        """Set a value that another of the founder's options decides."""
        self._set(key, Choice(value, "given", why))

    def _set(self, key: str, choice: Choice) -> None:
        assert key.startswith(self.open_keys), f"{key} is not among the keys of this rule in resolve.py"
        set_values(self.edit(), {key: choice.value})
        self.reasons[key] = choice

    def drop(self, key: str) -> None:
        section, _, name = key.rpartition(".")
        table = self.edit().get(section) if section else self.edit()
        if isinstance(table, dict):
            table.pop(name, None)

    def edit(self) -> TOMLDocument:
        """Return the document for a change."""
        self._recipe = None
        return self.document

    def note(self, text: str) -> None:
        self.messages.append(Message(text))

    def warn(self, text: str) -> None:
        self.messages.append(Message(text, is_warning=True))
