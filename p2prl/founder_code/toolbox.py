"""A founder's tools and environment instances, inside the reward process.

As in TRL, an instance serves one episode at a time and is then reset for another. A group's episodes must share their prompt,
so its instances are reset under one seed. If their observations still differ, the group is refused.
"""

import copy
import errno
import inspect
import json
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from p2prl.errors import ConfigError
from p2prl.founder_code.calling import RewardFunctions, accepted, attempt, describe
from p2prl.founder_code.draws import own_draws, seed_generators
from p2prl.founder_code.images import NO_IMAGE_RESULTS, holds_image, prompt_with_pictures
from p2prl.founder_code.messages import Call, Called, CallResults, Open, Opened, Score, Scored, Setup, ToolRefused
from p2prl.founder_code.openenv_session import OpenEnvSession
from p2prl.founder_code.session_guard import SessionGuard
from p2prl.founder_code.tool_calls import ToolCall, as_text, describe_failure, run_calls, tool_message
from p2prl.founder_code.tool_schema import tool_schema
from p2prl.founder_code.withheld import is_withheld

MAX_OBSERVATION_CHARACTERS = 2**17
USER_REPLY = "get_user_reply"  # an optional method of an instance; the next is an optional attribute
EPISODE_OVER = "episode_over"
DIFFERENT_PROMPTS = (
    "reset gives the episodes of one group different prompts. Take its random choices from the row, the modules random or "
    "numpy.random, or OpenEnv's seed, and keep the names of folders and sessions out of its text"
)
Tool = Callable[..., Any]


@dataclass
class _Group:
    factory: str  # its key in a dictionary of factories, or ""
    instances: list[Any]  # None for each episode, where the recipe has only functions
    lists: list[list[Any]]  # for each call of each episode: its result if that is a list, else None
    random_states: list[Any] = field(default_factory=list)


class Toolbox:
    """`factory` is what TRL takes as `environment_factory`, or None. Raises ConfigError for a tool without a schema."""

    def __init__(self, tools: Sequence[Tool], factory: Any, functions: RewardFunctions, setup: Setup) -> None:
        self._standalone_schemas = list(map(_schema, tools))
        self._standalone = {tool.__name__: tool for tool in tools}
        self._is_routed = isinstance(factory, Mapping)
        self._factories = factory if self._is_routed else {"": factory or (lambda: None)}
        self._functions = functions
        self._setup = setup
        self._guard = SessionGuard()
        self._spare = defaultdict[str, list[Any]](list)
        self._groups: dict[int, _Group] = {}
        for name, make in self._factories.items() if factory else ():
            instance = make()
            if not callable(getattr(instance, "reset", None)):
                raise ConfigError(f"{type(instance).__name__} has no method reset; add def reset(self, **row)")
            if EPISODE_OVER in self._methods(instance):
                raise ConfigError(
                    f"{type(instance).__name__}.{EPISODE_OVER} is a method; make it an attribute or a property"
                )
            self._schemas(instance)
            self._spare[name].append(instance)

    def open(self, request: Open) -> Opened:
        self._guard.begin()
        result = attempt(self._open, request)
        loss = self._guard.loss
        if not loss and not isinstance(result, BaseException):
            return result
        self.close(request.key)
        if loss:  # a full server may hang up before it says why
            return Opened(
                request.id, error=f"{loss}. Check that it runs, and raise its max_concurrent_envs", is_busy=True
            )
        self._functions.ran_out_of_memory |= is_exhausted(result)
        error = str(result) if isinstance(result, ConfigError) else f"reset raised {describe(result, self._setup)}"
        return Opened(request.id, error=error)

    def call(self, request: Call) -> Called:
        group = self._groups[request.key]
        calls = []
        questions = []  # to the environments' users
        for episode, text in request.turns.items():
            message = json.loads(text)
            instance = group.instances[episode]
            if not message.get("tool_calls"):
                ask = partial(getattr(instance, USER_REPLY), message["content"])
                questions.append(ToolCall(episode, 0, USER_REPLY, {}, {USER_REPLY: ask}))
                continue
            tools = self._standalone | self._methods(instance)
            for position, call in enumerate(each["function"] for each in message["tool_calls"]):
                calls.append(ToolCall(episode, position, call["name"], call["arguments"], tools))
        self._guard.begin()
        with own_draws(group.random_states):
            finished = run_calls(calls, self._setup, self._functions.runner)
            answered = run_calls(questions, self._setup, self._functions.runner)
        self._functions.ran_out_of_memory |= any(is_exhausted(result) for _, result in (*finished, *answered))
        if error := self._guard.loss or self._failure(answered):
            return Called(request.id, error=error)
        results = {}
        for episode in request.turns:
            own = [(call, result) for call, result in finished if call.episode == episode]
            replies = [reply for call, reply in answered if call.episode == episode and reply is not None]
            group.lists[episode].extend(result if isinstance(result, list) else None for _, result in own)
            messages = [tool_message(call, result, self._setup) for call, result in own]
            messages += [{"role": "user", "content": as_text(reply, self._setup)} for reply in replies]
            results[episode] = CallResults(
                messages=tuple(messages),
                num_failed=sum(isinstance(result, BaseException) for _, result in own),
                is_done=self._is_done(group.instances[episode]),
                failure=self._failure(own),
            )
        return Called(request.id, results)

    def score(self, request: Score) -> Scored:
        """Score a group, with the instances and results of its episodes if it has any."""
        if request.key is None:
            return Scored(request.id, *self._functions.score(request.input))
        group = self._groups[request.key]
        chats = json.loads(request.input.chats_json)
        _restore_lists(chats, group.lists)
        self._guard.begin()
        instances = [instance for instance in group.instances if instance is not None]
        with own_draws(group.random_states):
            values, errors = self._functions.score(request.input, instances, chats)
        return Scored(request.id, values, (self._guard.loss,) * len(errors) if self._guard.loss else errors)

    def close(self, key: int) -> None:
        group = self._groups.pop(key, _Group("", [], []))
        self._spare[group.factory] += group.instances
        for instance in group.instances:
            if isinstance(instance, OpenEnvSession):
                attempt(self._functions.runner.run, instance.close())

    def _open(self, request: Open) -> Opened:
        row = self._functions.columns(request.row) | {
            "prompt": prompt_with_pictures(request.row.messages, request.row.images)
        }
        name = str(row.pop("environment", None)) if self._is_routed else ""
        if name not in self._factories:
            raise ConfigError(f"a row has environment={name!r}; set that column to one of {', '.join(self._factories)}")
        spare = self._spare[name]
        instances = [spare.pop() if spare else self._factories[name]() for _ in range(request.size)]
        in_use = [*instances, *(each for group in self._groups.values() for each in group.instances)]
        if instances[0] is not None and len(set(map(id, in_use))) < len(in_use):
            raise ConfigError(
                "the environment's factory returns the same object again; let it make a new one each time"
            )
        group = self._groups[request.key] = _Group(name, instances, [[] for _ in instances])
        with own_draws(group.random_states):
            observations = [self._reset(instance, row, request.seed) for instance in instances]
        if len(observations[0]) > MAX_OBSERVATION_CHARACTERS:
            raise ConfigError(f"reset returned over {MAX_OBSERVATION_CHARACTERS:,} characters; let it return fewer")
        if len(set(observations)) > 1:
            raise ConfigError(DIFFERENT_PROMPTS)
        return Opened(
            request.id,
            observation=observations[0],
            tools_json=json.dumps(self._schemas(instances[0])),
            has_user=hasattr(instances[0], USER_REPLY),
        )

    def _reset(self, instance: Any, row: dict[str, Any], seed: int) -> str:
        seed_generators(seed)
        if instance is None:
            return ""
        if isinstance(instance, OpenEnvSession):
            instance.rules = self._setup.rules
        _renew(instance, seed)
        observation = instance.reset(**accepted(instance.reset, copy.deepcopy(row)))
        if inspect.iscoroutine(observation):
            observation = self._functions.runner.run(observation)
        if holds_image(observation):
            raise ConfigError(
                "reset returns an image, which the model would never see; put it into the data's column image"
            )
        return "" if observation is None else as_text(observation, self._setup, MAX_OBSERVATION_CHARACTERS)

    def _is_done(self, instance: Any) -> bool:
        if isinstance(instance, OpenEnvSession):
            return instance.done
        return bool(getattr(instance, EPISODE_OVER, False))

    def _failure(self, finished: Sequence[tuple[ToolCall, Any]]) -> str:
        """Describe the first call that failed."""
        failed = (pair for pair in finished if isinstance(pair[1], BaseException))
        return next((describe_failure(call, error, self._setup) for call, error in failed), "")

    def _methods(self, instance: Any) -> dict[str, Tool]:
        if isinstance(instance, OpenEnvSession):
            return instance.tools
        ours = ("reset", "get_reward", USER_REPLY)
        names = (name for name, _ in inspect.getmembers(type(instance), inspect.isfunction))
        return {name: getattr(instance, name) for name in names if name[0] != "_" and name not in ours}

    def _schemas(self, instance: Any) -> list[dict[str, Any]]:
        is_server = isinstance(instance, OpenEnvSession)
        own = instance.schemas if is_server else map(_schema, self._methods(instance).values())
        return [*self._standalone_schemas, *own]


def environment_reward(environments: Sequence[Any]) -> Any:
    """The reward function that asks each instance's `get_reward`."""
    rewards = [each.get_reward() if hasattr(each, "get_reward") else None for each in environments]

    async def awaited() -> list[Any]:
        return [await reward if inspect.isawaitable(reward) else reward for reward in rewards]

    return awaited()


def _restore_lists(chats: Sequence[list[dict[str, Any]]], lists: Sequence[list[Any]]) -> None:
    """As in TRL, rewards get a list as its tool returned it. A chat lacks the last results if they were dropped."""
    for chat, results in zip(chats, lists, strict=True):
        for message, result in zip((each for each in chat if each["role"] == "tool"), results, strict=False):
            if result is not None:
                message["content"] = result


def _renew(instance: Any, seed: int) -> None:
    """Take back the end of an instance's last episode, and give each of its random generators a stream of its own."""
    slots = (name for name, _ in inspect.getmembers(type(instance), inspect.ismemberdescriptor))
    attributes: dict[str, Any] = {name: getattr(instance, name, None) for name in slots}
    attributes |= getattr(instance, "__dict__", {})
    if EPISODE_OVER in attributes:
        setattr(instance, EPISODE_OVER, False)
    numpy = sys.modules.get("numpy.random")
    for name, value in reversed(attributes.items()):  # a generator's first name counts, since `reset` may add others
        if is_withheld(value):
            continue
        if isinstance(value, random.Random):
            value.seed(f"{seed} {name}")
        elif numpy and isinstance(value, numpy.RandomState):
            value.seed(list(f"{seed} {name}".encode()))
        elif numpy and isinstance(value, numpy.Generator):
            value.bit_generator.state = type(value.bit_generator)(list(f"{seed} {name}".encode())).state


def is_exhausted(error: object) -> bool:
    """Whether a leak has used up this process. The error's text doesn't count, since a stranger may have chosen it."""
    return isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.EMFILE)


def _schema(tool: Tool) -> dict[str, Any]:
    schema = attempt(tool_schema, tool)
    if isinstance(schema, BaseException):
        raise ConfigError(
            f"{getattr(tool, '__name__', tool)} can't be a tool: {str(schema).rstrip('.!')}. Give it type hints and a "
            "docstring with a section Args, or hide it by a name that begins with _"
        )
    if '"type": "image"' in json.dumps(schema["function"].get("return"), default=str):
        raise ToolRefused(
            f"the tool {schema['function']['name']} returns an image, but {NO_IMAGE_RESULTS}; let it return text"
        )
    return schema
