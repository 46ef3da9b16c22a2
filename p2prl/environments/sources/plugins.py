"""Environments from other packages: plain classes under the entry point group `p2prl.environments`.

The class is called with the recipe's parameters as keywords. It has `prompt(index) -> str` and `reward(index, answer)
-> float | (float, reason)`; it may have `answer(index) -> str` for checks and `num_prompts: int`. With `num_prompts`,
the last tenth of the prompts is held out. Without, indices from 2**40 on are the held-out ones, and the class should
give other prompts there. It must be deterministic, whatever it was asked before, and the same on every machine.

A class that replies to answers also has `respond(index, answers) -> str | None`: the reply to these answers, one text
per turn, or None when the conversation is over. `answers` is all that was said; the class keeps no state. Then `reward`
gets a list of all answers too, and `answer(index)` may return a list. The recipe sets `max_turns`:

    class Guess:
        def prompt(self, index):
            return "Guess my number, 0 to 9."
        def respond(self, index, answers):
            if answers[-1] == str(index % 10):
                return None
            return "higher" if answers[-1] < str(index % 10) else "lower"
        def reward(self, index, answers):
            return float(answers[-1] == str(index % 10)) / len(answers), f"{len(answers)} guesses"
"""

import inspect
import re
from annotationlib import Format
from collections.abc import Mapping, Sequence
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any

from p2prl.data.split import Split
from p2prl.environments.protocol import HELD_OUT_FROM, keywords, refuse_unknown
from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest, quote

GROUP = "p2prl.environments"


class Plugin:
    """Implements `protocol.Environment` and `protocol.Answered`."""

    def __init__(self, name: str, version: str, instance: Any, count: object) -> None:
        self.name = name
        self.version = version
        self._instance = instance
        if count is not None and (type(count) is not int or not 1 <= count <= HELD_OUT_FROM):
            raise ConfigError(
                f"environment {name} has num_prompts = {count!r}, no whole number from 1 to 2**40; ask its author"
            )
        self._split = None if count is None else Split.tail(count)
        self.num_prompts: int | None = None if self._split is None else len(self._split.training)

    def _local_index(self, index: int) -> int:
        """Return the index that the plug-in gets: with `num_prompts`, one in its training part or its held-out tail."""
        return index if self._split is None else self._split.place(index)

    def prompt(self, index: int) -> str:
        return _text(self._instance.prompt(self._local_index(index)), "prompt")

    def reward(self, index: int, answer: str | Sequence[str]) -> tuple[float, str]:
        result = self._instance.reward(self._local_index(index), answer)
        value, detail = result if isinstance(result, tuple) else (result, "the environment's own reward")
        return float(value), str(detail)

    def answer(self, index: int) -> str | Sequence[str] | None:
        method = getattr(self._instance, "answer", None)
        reference = method(self._local_index(index)) if method else None
        return (
            list(map(str, reference))
            if isinstance(reference, (list, tuple))
            else None
            if reference is None
            else str(reference)
        )


class ConversingPlugin(Plugin):
    """Implements `protocol.Conversing` too."""

    def respond(self, index: int, answers: Sequence[str]) -> str | None:
        response = self._instance.respond(self._local_index(index), list(answers))
        return None if response is None else _text(response, "response")


def _text(value: object, what: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"its {what} is {type(value).__name__}, not text")
    return str.__str__(value)  # a subclass of str can't be sent


def source_name(package: str) -> str:
    """Return one spelling for all that pip takes for the same package."""
    return re.sub(r"[-_.]+", "-", package).lower()


def packages() -> dict[str, Package]:
    by_name: dict[str, Package] = {}
    for point in entry_points(group=GROUP):
        if point.dist:
            name = source_name(point.dist.name)
            by_name.setdefault(name, Package(name, f"{point.dist.name}=={point.dist.version}")).points.append(point)
    return dict(sorted(by_name.items()))


class Package:
    """Implements `protocol.Source`: the environments of one installed package."""

    def __init__(self, name: str, version: str) -> None:
        self._name = name
        self._version = version
        self.points: list[EntryPoint] = []

    def entries(self, folders: Sequence[Path]) -> list[tuple[str, str, str]]:
        return [(name, self._version, "a plug-in") for name in sorted(point.name for point in self.points)]

    def parameters(self, name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
        return keywords(self._point(name).load())

    def load(self, name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> Plugin:
        """Raises ConfigError for whatever a package's code raises."""
        point = self._point(name)
        full = f"{self._name}:{name}"
        try:
            kind = point.load()
            signature = inspect.signature(kind, annotation_format=Format.FORWARDREF)
        except (Exception, SystemExit) as error:
            raise ConfigError(
                f"environment {full} ({point.value}) can't be loaded: {described(error)}; ask its author"
            ) from error
        if not any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in signature.parameters.values()):
            refuse_unknown(params, signature.parameters, f"environment {full}")
        try:
            instance = kind(**params)
            count = getattr(instance, "num_prompts", None)
        except (Exception, SystemExit) as error:
            raise ConfigError(
                f"environment {full} can't be made from {quote(dict(params))}: {described(error)}; correct its parameters"
            ) from error
        missing = [method for method in ("prompt", "reward") if not callable(getattr(instance, method, None))]
        if missing:
            raise ConfigError(
                f"environment {full} ({point.value}) has no method {' and no '.join(missing)}; ask its author"
            )
        conversing = callable(getattr(instance, "respond", None))
        return (ConversingPlugin if conversing else Plugin)(full, self._version, instance, count)

    def _point(self, name: str) -> EntryPoint:
        matches = [point for point in self.points if point.name == name]
        if not matches:
            near = f"{self._name}:{nearest(name, [point.name for point in self.points])}"
            raise ConfigError(f"the package {self._name} has no environment {name!r}; did you mean {near!r}?")
        if len(matches) > 1:
            raise ConfigError(
                f"there are two environments named '{self._name}:{name}': "
                f"{', '.join(sorted(point.value for point in matches))}. Rename one entry point, or uninstall its package"
            )
        return matches[0]


def described(error: BaseException) -> str:
    return f"{type(error).__name__}: {str(error)[:200]}"
