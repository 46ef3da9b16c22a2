"""Call reward functions as TRL's GRPOTrainer does, and check what they return."""

import asyncio
import copy
import inspect
import json
import math
import traceback
from collections.abc import Callable, Collection, Mapping
from typing import Any

from p2prl.environments.messages import RewardInput

MAX_REWARD = 1e9
MAX_ERROR_CHARACTERS = 240
Values = list[float | None]


class BadResult(Exception):
    """A function returned something else than one number or None for each completion."""


class RewardFunctions:
    """Calls a reward file's functions on a group.

    `spellings` are the file's parameter names and strings. A column `answer` is also passed as `Answer` if the file uses
    that spelling.
    """

    def __init__(
        self,
        functions: Mapping[str, Callable[..., Any]],
        file_name: str,
        is_chat: bool,
        spellings: Collection[str] = (),
    ) -> None:
        self._functions = functions
        self._file_name = file_name
        self._is_chat = is_chat
        self._spellings = spellings
        self._runner: asyncio.Runner | None = None  # one loop for all calls, since clients keep connections in it

    def score(self, group: RewardInput) -> tuple[list[Values], list[str]]:
        """Return each completion's values by function, and its error or ""."""
        arguments = self._arguments(group)
        count = len(group.completions)
        values: list[Values] = [[] for _ in range(count)]
        errors = [""] * count
        for name, function in self._functions.items():
            for index, (value, error) in enumerate(self._score_with(name, function, arguments, count)):
                values[index].append(value)
                errors[index] = errors[index] or error
        return values, errors

    def _score_with(
        self, name: str, function: Callable[..., Any], arguments: dict[str, list[Any]], count: int
    ) -> list[tuple[float | None, str]]:
        """Call a function on the group. If it raises, retry each completion alone, so that the others still get rewards."""
        try:
            return [(value, "") for value in self._call(function, arguments, count)]
        except BadResult as error:
            return [(None, f"{name} {error}"[:MAX_ERROR_CHARACTERS])] * count
        except BaseException as error:  # noqa: BLE001  # foreign code; it may well call exit() through eval()
            if count == 1:
                return [(None, f"{name} raised {describe(error, self._file_name)}"[:MAX_ERROR_CHARACTERS])]
        singles = ({key: column[index : index + 1] for key, column in arguments.items()} for index in range(count))
        return [self._score_with(name, function, single, 1)[0] for single in singles]

    def _call(self, function: Callable[..., Any], arguments: dict[str, list[Any]], count: int) -> Values:
        parameters = inspect.signature(function).parameters
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        offered = {**_TRAINER_ARGUMENTS, **copy.deepcopy(arguments)}
        result = function(**{key: value for key, value in offered.items() if takes_any or key in parameters})
        if inspect.iscoroutine(result):
            self._runner = self._runner or asyncio.Runner()
            result = self._runner.run(result)
        return _checked(result, count)

    def _arguments(self, group: RewardInput) -> dict[str, list[Any]]:
        columns = json.loads(group.columns_json)
        folded = {name.casefold(): value for name, value in columns.items()}
        columns = {word: folded[word.casefold()] for word in self._spellings if word.casefold() in folded} | columns
        prompt = list(group.messages) if self._is_chat else group.messages[-1]["content"]
        count = len(group.completions)
        return {name: [value] * count for name, value in columns.items()} | {
            "prompts": [prompt] * count,
            "completions": [
                [{"role": "assistant", "content": text}] if self._is_chat else text for text in group.completions
            ],
            "completion_ids": [list(ids) for ids in group.completion_ids],
        }


def _ignore(*args: object, **kwargs: object) -> None:
    pass


_TRAINER_ARGUMENTS = {"trainer_state": None, "log_extra": _ignore, "log_metric": _ignore}


def _checked(result: Any, count: int) -> Values:
    result = result.tolist() if hasattr(result, "tolist") else result  # numpy and torch
    if isinstance(result, str | bytes | dict) or not hasattr(result, "__iter__"):
        raise BadResult(f"returned {type(result).__name__}; it must return a list with a number for each completion")
    items = list(result)
    if len(items) != count:
        raise BadResult(f"returned {len(items)} rewards for {count} completions; it must return one for each")
    return [_number(item) for item in items]


def _number(item: Any) -> float | None:
    """None and NaN mean that the function does not apply to this completion."""
    if item is None:
        return None
    if isinstance(item, str | bytes) or not hasattr(item, "__float__"):
        raise BadResult(f"returned {type(item).__name__} as a reward; it must be a number or None")
    value = float(item)
    if abs(value) > MAX_REWARD:
        raise BadResult(f"returned {value:g}; rewards must lie within +-{MAX_REWARD:g}")
    return None if math.isnan(value) else value


def describe(error: BaseException, file_name: str) -> str:
    """Return the error with the last line of the reward file that led to it."""
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == file_name]
    location = f" at line {lines[-1]} of {file_name}" if lines else ""
    text = traceback.format_exception_only(error)[-1].strip().encode("utf-8", "replace").decode()
    return f"{text[:160]}{location}"
