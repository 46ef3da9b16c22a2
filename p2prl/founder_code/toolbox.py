"""A founder's tools and environment instances, inside the reward process.

As in TRL, an instance serves one episode at a time and is then reset for another. A group's episodes must share their prompt,
so its instances are reset under one seed. If their observations still differ, the others become copies of the first.
"""

import copy
import errno
import inspect
import json
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from unittest.mock import patch

from p2prl.errors import ConfigError
from p2prl.founder_code.calling import RewardFunctions, accepted, attempt, describe
from p2prl.founder_code.messages import Call, Called, CallResults, Open, Opened, Setup
from p2prl.founder_code.openenv_session import OpenEnvSession, ServerFull, ServerLost
from p2prl.founder_code.tool_calls import ToolCall, as_text, run_calls, tool_message

MAX_OBSERVATION_CHARACTERS = 2**17
Tool = Callable[..., Any]


class _Group(NamedTuple):
    factory: str  # its key in a dictionary of factories, or ""
    instances: list[Any]  # None for each episode, where the recipe has only functions


class Toolbox:
    """`factory` is what TRL takes as `environment_factory`, or None. Raises ConfigError for a tool without a schema."""

    def __init__(self, tools: Sequence[Tool], factory: Any, functions: RewardFunctions, setup: Setup) -> None:
        self._standalone_schemas = list(map(_schema, tools))
        self._standalone = {tool.__name__: tool for tool in tools}
        self._is_routed = isinstance(factory, Mapping)
        self._factories = factory if self._is_routed else {"": factory or (lambda: None)}
        self._functions = functions
        self._setup = setup
        self._spare = defaultdict[str, list[Any]](list)
        self._groups: dict[int, _Group] = {}
        for name, make in self._factories.items() if factory else ():
            instance = make()
            if not callable(getattr(instance, "reset", None)):
                raise ConfigError(f"{type(instance).__name__} has no method reset; add def reset(self, **row)")
            self._schemas(instance)
            self._spare[name].append(instance)

    def instances(self, key: int) -> list[Any]:
        return [instance for instance in self._groups[key].instances if instance is not None]

    def open(self, request: Open) -> Opened:
        result = attempt(self._open, request)
        if not isinstance(result, BaseException):
            return result
        self.close(request.key)
        self._functions.ran_out_of_memory |= _is_exhausted(result)
        is_ours = isinstance(result, ConfigError | ServerLost)
        error = str(result) if is_ours else f"reset raised {describe(result, self._setup)}"
        return Opened(request.id, error=error, is_busy=isinstance(result, ServerFull))

    def call(self, request: Call) -> Called:
        instances = self._groups[request.key].instances
        calls = []
        for episode, message in request.turns.items():
            tools = self._standalone | _methods(instances[episode])
            for position, call in enumerate(json.loads(message)["tool_calls"]):
                calls.append(
                    ToolCall(episode, position, call["function"]["name"], call["function"]["arguments"], tools)
                )
        finished = run_calls(calls, self._setup, self._functions.runner)
        failed = [(call, result) for call, result in finished if isinstance(result, BaseException)]
        self._functions.ran_out_of_memory |= any(_is_exhausted(error) for _, error in failed)
        if lost := [error for _, error in failed if isinstance(error, ServerLost)]:
            return Called(request.id, error=str(lost[0]))
        results = {
            episode: CallResults(
                messages=tuple(tool_message(*pair, self._setup) for pair in finished if pair[0].episode == episode),
                num_failed=sum(call.episode == episode for call, _ in failed),
                is_done=isinstance(instances[episode], OpenEnvSession) and instances[episode].done,
            )
            for episode in request.turns
        }
        return Called(request.id, results)

    def close(self, key: int) -> None:
        name, instances = self._groups.pop(key, _Group("", []))
        self._spare[name] += instances
        for instance in instances:
            if isinstance(instance, OpenEnvSession):
                attempt(self._functions.runner.run, instance.close())

    def _open(self, request: Open) -> Opened:
        row = self._functions.columns(request.row) | {"prompt": list(request.row.messages)}
        name = str(row.pop("environment", None)) if self._is_routed else ""
        if name not in self._factories:
            raise ConfigError(f"a row has environment={name!r}; set that column to one of {', '.join(self._factories)}")
        spare = self._spare[name]
        instances = [spare.pop() if spare else self._factories[name]() for _ in range(request.size)]
        self._groups[request.key] = _Group(name, instances)
        observations = [self._reset(instance, row, request.seed) for instance in instances]
        if len(observations[0]) > MAX_OBSERVATION_CHARACTERS:
            raise ConfigError(f"reset returned over {MAX_OBSERVATION_CHARACTERS:,} characters; let it return fewer")
        if len(set(observations)) > 1:
            instances[1:] = [_copy(instances[0]) for _ in instances[1:]]
        return Opened(request.id, observation=observations[0], tools_json=json.dumps(self._schemas(instances[0])))

    def _reset(self, instance: Any, row: dict[str, Any], seed: int) -> str:
        random.seed(seed)
        if numpy := sys.modules.get("numpy"):
            numpy.random.seed(seed % 2**32)
        if instance is None:
            return ""
        observation = instance.reset(**accepted(instance.reset, copy.deepcopy(row)))
        if inspect.iscoroutine(observation):
            observation = self._functions.runner.run(observation)
        return "" if observation is None else as_text(observation, self._setup, MAX_OBSERVATION_CHARACTERS)

    def _schemas(self, instance: Any) -> list[dict[str, Any]]:
        own = instance.schemas if isinstance(instance, OpenEnvSession) else map(_schema, _methods(instance).values())
        return [*self._standalone_schemas, *own]


def environment_reward(environments: Sequence[Any]) -> Any:
    """The reward function that asks each instance's `get_reward`."""
    rewards = [each.get_reward() if hasattr(each, "get_reward") else None for each in environments]

    async def awaited() -> list[Any]:
        return [await reward if inspect.isawaitable(reward) else reward for reward in rewards]

    return awaited()


def _is_exhausted(error: BaseException) -> bool:
    """Whether a leak has used up this process. The error's text doesn't count, since a stranger may have chosen it."""
    return isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.EMFILE)


def _methods(instance: Any) -> dict[str, Tool]:
    if isinstance(instance, OpenEnvSession):
        return instance.tools
    names = (name for name, _ in inspect.getmembers(type(instance), inspect.isfunction))
    return {name: getattr(instance, name) for name in names if name[0] != "_" and name not in ("reset", "get_reward")}


def _schema(tool: Tool) -> dict[str, Any]:
    from transformers.utils import chat_template_utils

    # It would import torch only to recognise audio arguments, which costs each process seconds and hundreds of megabytes.
    with patch.object(chat_template_utils, "is_torch_available", lambda: False, create=True):
        schema = attempt(chat_template_utils.get_json_schema, tool)
    if isinstance(schema, BaseException):
        raise ConfigError(
            f"{getattr(tool, '__name__', tool)} can't be a tool: {str(schema).rstrip('.!')}. Give it type hints and a "
            "docstring with a section Args, or hide it by a name that begins with _"
        )
    return schema


def _copy(instance: Any) -> Any:
    copied = None if isinstance(instance, OpenEnvSession) else attempt(copy.deepcopy, instance)
    if copied is None or isinstance(copied, BaseException):
        raise ConfigError(
            "reset gives the episodes of one group different prompts, and the environment can't be copied. Take its "
            "random choices from the row, from the module random, or from OpenEnv's seed"
        )
    return copied
