"""Call reward functions as TRL's GRPOTrainer does, and check what they return."""

import asyncio
import inspect
import json
import linecache
import math
import os
import re
import traceback
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2prl.data.canonical import WITHHELD
from p2prl.environments.messages import RewardInput
from p2prl.founder_code.images import columns_with_pictures, prompt_with_pictures
from p2prl.founder_code.messages import Setup
from p2prl.founder_code.reward_model import without_images
from p2prl.founder_code.withheld import is_withheld, refusal, stand_in
from p2prl.runtime.failure import FailureKind, kind_of_text

MAX_REWARD = 1e9
MAX_ERROR_CHARACTERS = 256
Values = list[float | None]
Cell = tuple[float | None, str]  # a function's value for a completion, and its error or ""
Arguments = dict[str, list[Any]]  # one item for each completion


class BadResult(Exception):
    """A function returned something else than one number or None for each completion."""


@dataclass(frozen=True)
class TrainerState:
    """The fields of transformers' class that have a meaning in a swarm. `epoch` is None for generated or mixed prompts."""

    global_step: int
    max_steps: int
    epoch: float | None
    num_train_epochs: int
    is_world_process_zero: bool = True
    is_local_process_zero: bool = True


def padded_groups(positions: Sequence[int], size: int) -> list[list[int]]:
    """Divide completions into groups, and fill the last one up with the first completions.

    >>> padded_groups(range(5), 3)
    [[0, 1, 2], [3, 4, 0]]
    """
    count = len(positions)
    return [[positions[(start + offset) % count] for offset in range(size)] for start in range(0, count, size)]


class RewardFunctions:
    """Calls a reward file's functions on a group.

    `spellings` are the file's parameter names and strings. A column `answer` is also passed as `Answer` if the file uses
    that spelling.
    """

    def __init__(self, functions: Mapping[str, Callable[..., Any]], setup: Setup, spellings: Collection[str]) -> None:
        self._functions = {name: without_images(function) for name, function in functions.items()}
        self._setup = setup
        self._is_chat = setup.is_chat
        self._spellings = spellings
        self.runner = asyncio.Runner()  # one loop for all calls, since clients keep connections in it
        self.ran_out_of_memory = False
        self.warning = ""  # about the last group
        self._independent = set[str]()  # functions that have told completions apart without comparing them
        self._forbidden_reads: dict[str, str] = {}  # a withheld column that was read, by the row's columns

    def score(
        self, group: RewardInput, environments: Sequence[Any] = (), chats: list[Any] | None = None
    ) -> tuple[tuple[tuple[float | None, ...], ...], tuple[str, ...]]:
        """Return each completion's values by function, and its error or "".

        Every call has `group_size` completions, however many there are. `chats` replace the group's own.
        """
        self.warning = ""
        arguments = self._arguments(group, chats or json.loads(group.chats_json))
        arguments |= {"environments": list(environments)} if environments else {}
        count = len(group.completions)
        size = self._setup.group_size if group.is_padded else max(1, count)
        state = self._state(group)
        parts = [_select(arguments, positions) for positions in padded_groups(range(count), size)]
        calls = [(name, part) for part in parts for name in self._functions]
        columns: dict[str, list[Cell]] = {name: [] for name in self._functions}
        for (name, part), outcome in zip(calls, self._call_all(calls, state), strict=True):
            cells = self._cells(name, outcome, size)
            has_raised = not isinstance(outcome, list | BadResult)
            # With a network, more calls would add to the load and the cost of a judge that is failing.
            if has_raised and size > 1 and not self.ran_out_of_memory and not self._setup.network:
                cells = self._score_without_failing(name, part, state, cells)
            columns[name] += cells
        rows = list(zip(*columns.values(), strict=True))[:count]
        values = tuple(tuple(value for value, _ in row) for row in rows)
        if (column := self._forbidden_reads.pop(group.columns_json, None)) is not None:
            return ((None,) * len(self._functions),) * count, (refusal(column),) * count
        return values, tuple(next((error for _, error in row if error), "") for row in rows)

    def _state(self, group: RewardInput) -> TrainerState:
        setup = self._setup
        epoch = group.step * setup.groups_per_step / group.num_rows if group.num_rows else None
        num_epochs = 0
        if epoch is not None and group.num_rows and setup.max_steps:
            # The rows that only fill up the last step begin no new epoch.
            num_epochs = (setup.max_steps - 1) * setup.groups_per_step // group.num_rows + 1
            epoch = min(epoch, float(num_epochs))
        return TrainerState(group.step, setup.max_steps, epoch=epoch, num_train_epochs=num_epochs)

    def _score_without_failing(
        self, name: str, group: Arguments, state: TrainerState, failed: list[Cell]
    ) -> list[Cell]:
        """Confine an error to the completions that cause it. Returns `failed` if the function may compare completions.

        A function that does not compare gives a completion the same value among its own copies as among the others. So does a
        ranking if all are tied, which is why equal values other than 0 count only once the function has given different ones.
        """
        size = len(failed)
        copies = self._call_all([(name, _select(group, [position] * size)) for position in range(size)], state)
        values = {position: outcome[0] for position, outcome in enumerate(copies) if isinstance(outcome, list)}
        if len(values) in (0, size):
            return failed
        (others,) = padded_groups(list(values), size)
        (together,) = self._call_all([(name, _select(group, others))], state)
        if together != [values[position] for position in others]:
            self._independent.discard(name)
            return failed
        if len(set(values.values())) > 1:
            self._independent.add(name)
        if any(values.values()) and name not in self._independent:
            return failed
        return [self._cells(name, outcome, 1)[0] for outcome in copies]

    def _cells(self, name: str, outcome: Values | BaseException, count: int) -> list[Cell]:
        """Return a value and an error for each completion of a call."""
        if isinstance(outcome, list):
            return [(value, "") for value in outcome]
        why = str(outcome) if isinstance(outcome, BadResult) else f"raised {describe(outcome, self._setup)}"
        return [(None, f"{name} {why}"[:MAX_ERROR_CHARACTERS])] * count

    def _call_all(self, calls: Sequence[tuple[str, Arguments]], state: TrainerState) -> list[Values | BaseException]:
        """Call plain functions in turn, outside the event loop since they may run their own; then `async` ones at once."""
        results = [attempt(_call, self._functions[name], arguments, state) for name, arguments in calls]
        if any(map(inspect.isawaitable, results)):
            results = self.runner.run(await_all(results))
        outcomes = [
            result if isinstance(result, BaseException) else attempt(_checked, result, len(arguments["completions"]))
            for result, (_, arguments) in zip(results, calls, strict=True)
        ]
        self.ran_out_of_memory |= any(isinstance(each, BaseException) and is_out_of_memory(each) for each in outcomes)
        return outcomes

    def columns(self, group: RewardInput) -> dict[str, Any]:
        columns = columns_with_pictures(json.loads(group.columns_json), group.images)
        on_read = partial(self._forbidden_reads.setdefault, group.columns_json)
        columns |= {name: stand_in(name, on_read) for name in columns.pop(WITHHELD, ())}
        folded = {name.casefold(): value for name, value in columns.items()}
        return {word: folded[word.casefold()] for word in self._spellings if word.casefold() in folded} | columns

    def _arguments(self, group: RewardInput, chats: list[Any]) -> Arguments:
        chats = chats or [[{"role": "assistant", "content": text}] for text in group.completions]
        messages = prompt_with_pictures(group.messages, group.images, as_parts=self._is_chat)
        prompt = messages if self._is_chat else messages[-1]["content"]
        count = len(group.completions)
        return {name: [value] * count for name, value in self.columns(group).items()} | {
            "prompts": [prompt] * count,
            "completions": chats if self._is_chat else list(group.completions),
            "completion_ids": [list(ids) for ids in group.completion_ids],
        }


def _select(arguments: Arguments, positions: Sequence[int]) -> Arguments:
    return {key: [items[position] for position in positions] for key, items in arguments.items()}


def _ignore(*args: object, **kwargs: object) -> None:
    pass


def _call(function: Callable[..., Any], arguments: Arguments, state: TrainerState) -> Any:
    offered = {"trainer_state": state, "log_extra": _ignore, "log_metric": _ignore, **_copied(arguments)}
    return function(**accepted(function, offered))


def _copied(value: Any) -> Any:
    """Copy plain lists and dictionaries, so that no function sees another's changes. A founder's objects stay as they are."""
    if type(value) is dict:
        return {key: _copied(inner) for key, inner in value.items()}
    return list(map(_copied, value)) if type(value) is list else value


def accepted(function: Callable[..., Any], offered: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the keyword arguments that the function takes."""
    parameters = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters
    for value in map(offered.get, parameters):
        if is_withheld(item := value[0] if type(value) is list and value else value):
            str(item)  # To ask for a column by its name is to read it.
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    return {key: value for key, value in offered.items() if takes_any or key in parameters}


def attempt(function: Callable[..., Any], *args: object) -> Any:
    """Return the result, or the exception."""
    try:
        return function(*args)
    except BaseException as error:  # noqa: BLE001  # foreign code; it may well call exit() through eval()
        return error


async def await_all(results: Sequence[Any]) -> list[Any]:
    async def settle(result: Any) -> Any:
        try:
            return await result if inspect.isawaitable(result) else result
        except BaseException as error:  # noqa: BLE001  # as in `attempt`
            return error

    return await asyncio.gather(*map(settle, results))


def _checked(result: Any, count: int) -> Values:
    result = result.tolist() if hasattr(result, "tolist") else result  # numpy and torch
    if isinstance(result, str | bytes | dict) or not hasattr(result, "__iter__"):
        raise BadResult(f"returned {type(result).__name__}; it must return a list with a number for each completion")
    items = list(result)
    if len(items) != count:
        raise BadResult(f"returned {len(items)} rewards for {count} completions; it must return one for each")
    return [as_reward(item) for item in items]


def as_reward(item: Any) -> float | None:
    """None and NaN mean that the function does not apply to this completion."""
    if item is None:
        return None
    if isinstance(item, str | bytes) or not hasattr(item, "__float__"):
        raise BadResult(f"returned {type(item).__name__} as a reward; it must be a number or None")
    value = float(item)
    if abs(value) > MAX_REWARD:
        raise BadResult(f"returned {value:g}; rewards must lie within +-{MAX_REWARD:g}")
    return None if math.isnan(value) else value


def describe(error: BaseException, setup: Setup) -> str:
    """Return the error with the last line of the bundle that led to it, and the setting that may mend it."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename.startswith(setup.folder)]
    location = f" at line {frames[-1].lineno} of {os.path.relpath(frames[-1].filename, setup.folder)}" if frames else ""
    text = traceback.format_exception_only(error)[-1].strip().encode("utf-8", "replace").decode()
    text = redact(text, setup)
    advice = _schedule_advice(error, frames, setup) or _advice(error, text, setup.network)
    return f"{text[: 110 if advice else 160]}{location}{advice}"


def redact(text: str, setup: Setup) -> str:
    """Remove this machine's secrets and paths from a text that members read: an API's error may quote its key."""
    for name in filter(os.environ.get, setup.secrets):
        text = text.replace(os.environ[name], f"${name}")
    return text.replace(setup.folder + os.sep, "").replace(setup.scratch + os.sep, "")


def is_out_of_memory(error: BaseException) -> bool:
    """Only the types that torch and `threading` raise are read, since others may quote a completion."""
    message = str(error) if isinstance(error, RuntimeError | OSError) else ""
    lacks_stack = "start new thread" in message  # A thread's stack counts towards this process's memory limit.
    return isinstance(error, MemoryError) or lacks_stack or kind_of_text(message) is FailureKind.OUT_OF_MEMORY


def _schedule_advice(error: BaseException, frames: Sequence[traceback.FrameSummary], setup: Setup) -> str:
    lines = (line for frame in frames for line in linecache.getlines(frame.filename))
    ends = (name for line in lines for name in ("max_steps", "num_train_epochs") if name in line)
    if isinstance(error, ZeroDivisionError) and not setup.max_steps and (end := next(ends, "")):
        return f". trainer_state.{end} is 0 in a run without an end; add --set learner.last_version=N"
    return ""


def _advice(error: BaseException, text: str, has_network: bool) -> str:
    if is_out_of_memory(error):
        return ". Raise the setting reward.memory"
    if re.search(r"(?i:credential|api.?key)|KeyError: '[A-Z]+_[A-Z_]+'", text):
        return ". A judge needs the settings reward.secrets and reward.network"
    if "huggingface" in text:
        return ". Name Hub models with --reward-model"
    if isinstance(error, FileNotFoundError) or "Permission denied" in text or "database file" in text:
        return ". It can read only the files of --reward-files"
    if not has_network and (isinstance(error, OSError) or "connect" in text.lower()):
        return ". It has no network without the setting reward.network"
    return ""
