"""Task sets of `verifiers` 0.5 as environments: `verifiers:NAME`, where NAME is an installed package that exports one.

The parameters are the task set's; those of its environment go into the table `env`.

Tasks with tools have several turns, and so have those whose package brings an `Env` that talks to its one agent. They
are rerun in this process, each time from the beginning (`verifiers_episode`). Whatever needs more is refused: containers,
services, remote tool servers, set-up and clean-up, nudges, skills, scoring policies, several agents, special harnesses,
rewritten completions (training uses them as they were sampled), and models as judge or user (receivers could not compute
the same reward). Rewards are the task's own, weighted, and divided by the sum of their weights if that is above 1. The
last tenth of the tasks is held out.

Recipes come from strangers, and verifiers imports whatever module a name or parameter says. So only packages made for
verifiers are imported, and parameters that name code or a file are refused.
"""
# pyright: reportMissingImports=false

import asyncio
import inspect
import itertools
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from p2prl.data.split import Split
from p2prl.environments.protocol import package_version, refuse_unknown
from p2prl.environments.sources.plugins import described, source_name
from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command
from p2prl.runtime.text import nearest, quote

MAX_TASKS = 100_000
# The other task sets of verifiers need a runtime, and loading them reads files or contacts hosts that a recipe names.
BUILT_IN = "textarena"


class TasksetEnvironment:
    """Implements `protocol.Environment`."""

    def __init__(self, name: str, tasks: list[Any], env: Any) -> None:
        self.name = f"verifiers:{name}"
        # A task set that comes with verifiers has no package of its own.
        self.version = package_version(name.replace("_", "-")) or package_version("verifiers")
        self._tasks = tasks
        self._env = env
        self._split = Split.tail(len(tasks))
        self.num_prompts: int | None = len(self._split.training)

    def prompt(self, index: int) -> str:
        from p2prl.environments.sources.verifiers_text import initial_prompt

        conversation, needs_completion = self._replay(index, [])
        if not needs_completion:
            raise ValueError("the task is over before anything was asked")
        return initial_prompt(conversation.pending, conversation.tools)

    def reward(self, index: int, answer: str | Sequence[str]) -> tuple[float, str]:
        from p2prl.environments.sources.verifiers_episode import scored

        turns = [answer] if isinstance(answer, str) else answer
        trace = asyncio.run(scored(self._env, self._tasks[self._split.place(index)], turns))
        if trace.is_dropped:
            raise ValueError(f"the task keeps this conversation out of training: {quote(trace.dropped)}")
        rewards = {name: reward for name, reward in trace.rewards.items() if reward is not None}
        total = sum(reward.value for reward in rewards.values())
        weights = sum(max(0.0, reward.weight) for reward in rewards.values())
        detail = ", ".join(f"{name} {reward.score:g}" for name, reward in sorted(rewards.items()))
        return total / max(1.0, weights), detail or "the task gave no reward"

    def _replay(self, index: int, turns: Sequence[str]) -> tuple[Any, bool]:
        from p2prl.environments.sources.verifiers_episode import replay

        return asyncio.run(replay(self._env, self._tasks[self._split.place(index)], turns))


class ConversingTaskset(TasksetEnvironment):
    """Implements `protocol.Conversing` and `protocol.Replaying` too."""

    def respond(self, index: int, turns: Sequence[str]) -> str | None:
        conversation, needs_completion = self._replay(index, turns)
        return conversation.inputs[-1] if needs_completion else None

    def responses(self, index: int, turns: Sequence[str]) -> Sequence[str]:
        return self._replay(index, turns)[0].inputs[1:]  # the first input is the prompt


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    """Return the installed packages that need verifiers. Only loading one shows whether it has a task set."""
    packages = []
    for package in distributions():
        needs = [need for need in package.requires or () if "extra ==" not in need]
        if "verifiers" in (re.split(r"[^A-Za-z0-9_.-]", need, maxsplit=1)[0] for need in needs):
            name = source_name(package.name).replace("-", "_")
            packages.append((name, f"{package.name}=={package.version}", "made for verifiers"))
    return sorted(packages)


def refuse_foreign_code(name: str, params: Mapping[str, Any]) -> None:
    """Raises ConfigError if the name or a parameter leads to a module that was not made for verifiers, or to a file."""
    allowed = {entry[0] for entry in entries(())}
    items = list(_nested_items(params))
    for key, value in items:
        if key in ("fn", "import_path", "system_prompt") and value:
            raise ConfigError(
                f"environment verifiers:{quote(name)}: its parameter {key} = {quote(value)} names a function or a file of "
                "this machine; take it out of the recipe"
            )
    for value, is_nested in ((name, False), *((value, True) for key, value in items if key == "id")):
        module = str(value).rsplit("/", 1)[-1].partition("@")[0].replace("-", "_").lower()  # as verifiers reads it
        if module not in allowed and not (_stays_in_verifiers(module) if is_nested else module == BUILT_IN):
            hint = f"did you mean {nearest(module, allowed)!r}?" if allowed else "is its package installed?"
            raise ConfigError(f"there is no package {quote(value)} made for verifiers here; {hint}")


def _nested_items(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield every key of nested parameters with its value."""
    inner = value.items() if isinstance(value, Mapping) else enumerate(value) if isinstance(value, list) else ()
    for key, child in inner:
        yield str(key), child
        yield from _nested_items(child)
    if isinstance(value, list):
        # verifiers passes a harness or a judge to dict(), so a list of pairs counts as a table too.
        with suppress(TypeError, ValueError):
            yield from ((str(key), child) for key, child in dict(value).items())


def _stays_in_verifiers(module: str) -> bool:
    """Whether a name can only lead to an environment, a harness or a judge that comes with verifiers.

    verifiers imports the top-level module of that name when it looks among the wrong kind, so there must be no such module.
    """
    spec = find_spec("verifiers")  # which imports nothing
    folders = [Path(location, "v1") for location in (spec and spec.submodule_search_locations) or ()]
    groups = ("envs", "harnesses", "judges")
    built_in = module.isidentifier() and any(
        (folder / each / name).exists() for folder in folders for each in groups for name in (module, f"{module}.py")
    )
    return built_in and find_spec(module) is None


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    from verifiers.v1.envs.single_agent import SingleAgentEnv
    from verifiers.v1.utils import loaders

    defaults: dict[str, Any] = {} if loaders.environment_class(name) is SingleAgentEnv else {"env": {}}
    for key, field in loaders.taskset_config_type(name).model_fields.items():
        if key != "id":
            defaults[key] = None if field.is_required() or field.default_factory else field.default
    return defaults


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> TasksetEnvironment:
    """Raises ConfigError for a task set that is missing, can't be made, or can't be run here."""
    owner = f"environment verifiers:{name}"
    if find_spec("verifiers") is None:
        raise ConfigError(f"{owner} needs the package verifiers; install it with: {install_command('verifiers')}")
    refuse_foreign_code(name, params)
    from verifiers.v1.utils import loaders

    try:
        known = parameters(name, params)
        env_kind = loaders.environment_class(name)
    except Exception as error:  # another package's code
        raise ConfigError(f"{owner} can't be loaded: {described(error)}; ask its author") from error
    refuse_unknown(params, known, owner)
    try:
        taskset_params = {key: value for key, value in params.items() if key != "env"}
        env = env_kind(loaders.resolve_env_config({**params.get("env", {}), "taskset": taskset_params | {"id": name}}))
        tasks = list(itertools.islice(env.taskset, MAX_TASKS))
    except Exception as error:  # another package's code
        raise ConfigError(
            f"{owner} can't be made from {quote(dict(params))}: {described(error)}; correct its parameters"
        ) from error
    if not tasks:
        raise ConfigError(f"{owner} has no tasks; an environment needs at least one")
    plain = "env" not in known  # verifiers' default single-agent environment, with no simulated user
    shared = env.taskset.toolsets(env.taskset.config)  # tools of the whole task set
    obstacle = _env_needs(name, env, shared) or next(filter(None, (_task_needs(task, plain) for task in tasks)), "")
    if obstacle:
        raise ConfigError(f"{owner} {obstacle}: p2prl plays a task with one agent, by code alone; take another")
    _cache_word_lists()
    converses = not plain or bool(shared) or any(type(task).toolsets(task.config) for task in tasks)
    return (ConversingTaskset if converses else TasksetEnvironment)(name, tasks, env)


def _cache_word_lists() -> None:
    """TextArena builds its dictionary anew for each game, in over a second, so replays would pass the scorer's time limit."""
    for name, module in list(sys.modules.items()):
        if name.startswith("textarena.envs.") and inspect.isclass(vars(module).get("EnglishDictionary")):
            vars(module)["EnglishDictionary"] = cache(module.EnglishDictionary)


def _env_needs(name: str, env: Any, shared: Sequence[Any]) -> str:
    """Return why an environment can't be run in this process, "" if it can."""
    from verifiers.v1.configs.agent import agent_config_fields
    from verifiers.v1.env import Env
    from verifiers.v1.utils import loaders

    agent_configs = agent_config_fields(env.config)
    needs = {
        f"has {len(agent_configs)} agents": len(agent_configs) != 1,
        "brings a harness of its own": loaders.default_harness_id(name) != "bash"
        or any(
            agent.harness is not None and agent.harness.id not in ("null", "bash") for agent in agent_configs.values()
        ),
        "starts and stops something around its rollouts": type(env).start is not Env.start,
        "has tool servers elsewhere": any(map(_is_remote, shared)),
        "needs skills": any(agent.harness and agent.harness.skills for agent in agent_configs.values()),
        "has a scoring policy": any(_is_policy(agent.scoring) for agent in agent_configs.values()),
        "stops at a number of tokens in a turn": any(agent.max_turn_tokens for agent in agent_configs.values()),
    }
    return next((what for what, needed in needs.items() if needed), "")


def _is_remote(toolset: Any) -> bool:
    from verifiers.v1.mcp import Toolset

    config = toolset.config
    placed = bool(config.url or getattr(config, "service", None)) or config.runtime.type != "subprocess"
    return placed or type(toolset).serve is not Toolset.serve


def _is_policy(scoring: Any) -> bool:
    """Whether scoring needs its own runtime or a model, or depends on limits that a replay does not see."""
    return scoring.mode != "shared" or scoring.judge is not None or bool(scoring.skip)


def _task_needs(task: Any, plain: bool) -> str:
    """Return why a task can't be run without a runtime, "" if it can. `plain`: no `Env` speaks for the user."""
    from verifiers.v1.session import Response, hook_boundary
    from verifiers.v1.task import Task
    from verifiers.v1.utils.decorators import discover_decorated

    data = task.data
    kind = type(task)
    rewards = task.hooks("reward")
    messages = [] if data.prompt is None or isinstance(data.prompt, str) else data.prompt
    signatures = [inspect.signature(reward).parameters for reward in rewards]
    runtimes = [signature.get(name) for signature in signatures for name in ("runtime", "deployment")]
    runtime_hooks = ("setup", "finalize", "finalize_services", "stage_verifier", "grading_task")
    rewriting = (hook_boundary(hook, allow_trace=False) is Response for hook in discover_decorated(task, "intercept"))
    needs = {
        "has tasks without a prompt, and no user who speaks": data.prompt is None and plain,
        "has prompts of several speakers": any(message.role not in ("user", "system") for message in messages),
        "has tasks without text": data.prompt is not None
        and not f"{data.system_prompt or ''}{data.prompt_text or ''}".strip(),
        "has tool servers elsewhere": any(map(_is_remote, kind.toolsets(task.config))),
        "rewrites answers": any(rewriting),
        "has tasks that need a container": bool(data.image) or bool(getattr(task, "NEEDS_CONTAINER", False)),
        "has tasks that need services": kind.deployment_spec is not Task.deployment_spec,
        "has tasks that need skills": bool(data.skills),
        "prepares or clears up a runtime": any(
            getattr(kind, hook) is not getattr(Task, hook) for hook in runtime_hooks
        ),
        "nudges its agent to go on": kind.nudge is not Task.nudge,
        "has a scoring policy": _is_policy(task.scoring),
        "has a model as judge": bool(task.config.judges),
        "has rewards that need a runtime": any(runtime and runtime.default is runtime.empty for runtime in runtimes),
        "has no rewards": not rewards and plain,  # an `Env` may record them itself
    }
    return next((what for what, needed in needs.items() if needed), "")
