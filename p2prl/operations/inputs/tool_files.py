"""The section [tools] of a new recipe, from the options `--tools`, `--environment-factory` and `--agent`.

The files are read here, never imported. They join the bundle of the reward file, or take its place if there is none.
"""

import ast
import os
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.errors import ConfigError
from p2prl.founder_code import openenv_session
from p2prl.founder_code.agents.habits import Habits
from p2prl.founder_code.gather import gather
from p2prl.founder_code.source import outline, parse, read_source
from p2prl.operations.inputs.reward_file import RewardFile, split_choice
from p2prl.operations.reporter import Reporter
from p2prl.recipe.presets import TOOL_REVISION

_LISTS = ("tools", "TOOLS")
_EXAMPLES = {
    "--tools": "tools.py or tools.py:f,g",
    "--environment-factory": "game.py:Game, or an OpenEnv server's URL",
    "--agent": "agent.py:solve",
}
_Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, kw_only=True)
class CodeRequest:
    """The options of `p2prl recipe new` that name a founder's code."""

    reward: str | None = None
    reward_weights: str = ""
    reward_models: tuple[str, ...] = ()
    reward_files: tuple[str, ...] = ()
    reward_source: str | None = None  # the text of the first of these options' files, where it is not on disk yet
    tools: str | None = None
    environment_factory: str | None = None
    agent: str | None = None

    @property
    def has_tools(self) -> bool:
        return bool(self.tools or self.environment_factory or self.agent)

    @property
    def has_code(self) -> bool:
        return bool(self.reward or self.has_tools)


class _Chosen(NamedTuple):
    path: Path
    source: bytes
    names: list[str]

    def example(self, names: list[str], default: str) -> str:
        return shlex.quote(f"{self.path}:{[*names, default][0]}")

    def references(self, entry: Path) -> list[str]:
        file = os.path.relpath(self.path, entry.parent)
        return self.names if file == entry.name else [f"{file}:{name}" for name in self.names]


def is_url(environment: str) -> bool:
    return re.match(r"https?://", environment) is not None


def read_code(request: CodeRequest, name: str, reporter: Reporter) -> tuple[RewardFile, dict[str, Any]]:
    """Return the bundle with its rewards, and the section [tools] of the recipe `name`. Raises ConfigError."""
    if request.agent:
        file, section = _read_agent(request, request.agent)
        return file, section | _suited_to(Habits(file.bundle))
    factory = request.environment_factory
    source = request.reward_source
    if factory and is_url(factory):
        factory, source = _server_file(factory, request, name, reporter)
    if not request.reward and not factory:
        raise ConfigError(
            "tools need a reward. Add --reward FILE, or an --environment-factory that has a method get_reward"
        )
    entry = split_choice(request.reward or factory or "")
    unwritten = {entry[0]: source.encode()} if entry and source is not None else {}
    environment = _environment(_choose(factory, "--environment-factory", unwritten)) if factory else None
    class_name = environment.names[0] if environment else ""
    tools = _tools(_choose(request.tools, "--tools", unwritten), class_name, reporter) if request.tools else None
    has_reward = environment is not None and _has_get_reward(environment)
    if not request.reward and not has_reward:
        raise ConfigError(
            f"{class_name} has no method get_reward. Add one, or name reward functions with --reward FILE"
        )
    chosen = [each for each in (tools, environment) if each]
    others = [each.path for each in chosen if not entry or os.path.abspath(each.path) != os.path.abspath(entry[0])]
    file = RewardFile(
        request.reward or f"{chosen[-1].path}:{class_name}",
        request.reward_weights,
        request.reward_models,
        (*request.reward_files, *others),
        source,
        tool_names=[name for each in chosen for name in each.names],
    )
    section: dict[str, Any] = {"functions": tools.references(file.path)} if tools else {}
    if environment:
        (section["environment"],) = environment.references(file.path)
    elif needy := [each for each in file.weights if "environments" in file.outline.required.get(each, ())]:
        raise ConfigError(f"{needy[0]} takes `environments`. Name their class with --environment-factory FILE:CLASS")
    if has_reward:
        file.weights.setdefault(class_name, 1.0)
    return file, section and section | {"revision": TOOL_REVISION}


def _read_agent(request: CodeRequest, choice: str) -> tuple[RewardFile, dict[str, Any]]:
    if request.tools or request.environment_factory:
        raise ConfigError("an agent brings its own tools. Leave out --tools and --environment-factory")
    entry = split_choice(request.reward or choice)
    source = request.reward_source
    agent = _agent(_choose(choice, "--agent", {entry[0]: source.encode()} if entry and source is not None else {}))
    (name,) = agent.names
    is_entry = entry is not None and os.path.abspath(agent.path) == os.path.abspath(entry[0])
    file = RewardFile(
        request.reward or f"{agent.path}:{name}",
        request.reward_weights,
        request.reward_models,
        (*request.reward_files, *([] if is_entry else [agent.path])),
        source,
        tool_names=[name],
        agent=name,
    )
    file.weights.setdefault(name, 1.0)
    return file, {"agent": agent.references(file.path)[0], "revision": TOOL_REVISION}


def _suited_to(habits: Habits) -> dict[str, str]:
    """Return the keys of [tools] that help this agent. One that relies on their defaults keeps its rewards."""
    thoughts = {"thoughts": "in_text"} if habits.looks_for_thought else {}
    return thoughts | ({} if habits.may_catch_limit else {"at_limit": "empty_turn"})


def _agent(chosen: _Chosen) -> _Chosen:
    """Without a name, take the file's only public function whose first parameter is `model`."""
    body = parse(chosen.source, chosen.path.name).body
    public = (node for node in body if isinstance(node, _Function) and node.name[0] != "_" and node.args.args)
    names = chosen.names or [node.name for node in public if node.args.args[0].arg == "model"]
    if len(names) != 1:
        raise ConfigError(f"name one function of a model and a row, like --agent {chosen.example(names, 'solve')}")
    return chosen._replace(names=names)


def _server_file(url: str, request: CodeRequest, name: str, reporter: Reporter) -> tuple[str, str | None]:
    """Make a factory for an OpenEnv server. Returns it as FILE:NAME, and the text of the bundle's unwritten file."""
    reporter.note("Each learner must reach that server, and needs the setting reward.network = true.")
    text = openenv_session.server_file(url)
    path = Path(f"{name.replace('-', '_')}_openenv.py")
    entry = split_choice(request.reward or "")
    if not request.reward:
        return f"{path}:{openenv_session.FACTORY}", text
    if entry and request.reward_source is not None:
        return f"{entry[0]}:{openenv_session.FACTORY}", f"{text}\n\n{request.reward_source}"
    path = entry[0].parent / path if entry else path
    try:
        if path.exists() and path.read_bytes() != text.encode():
            raise ConfigError(f"{path} exists already, and is needed for the server's address. Remove it")
        path.write_text(text, "utf-8")
    except OSError as error:
        raise ConfigError(f"can't write {path}: {error.strerror}. Check that folder") from None
    return f"{path}:{openenv_session.FACTORY}", None


def _choose(choice: str, option: str, unwritten: dict[Path, bytes]) -> _Chosen:
    if (parts := split_choice(choice)) is None:
        like = _EXAMPLES[option]
        raise ConfigError(f"{option} takes a Python file, like {like}; not {choice!r}. Data belongs to --data")
    path, listed = parts
    if path not in unwritten and not path.is_file():
        raise ConfigError(f"there is no file {path}; correct {option}")
    source = unwritten.get(path) or read_source(path)
    names = [*dict.fromkeys(filter(None, map(str.strip, listed.split(","))))]
    if unknown := sorted(set(names) - outline(source, path.name).names):
        raise ConfigError(f"{path.name} does not define {unknown[0]!r}; correct {option}")
    return _Chosen(path, source, names)


def _environment(chosen: _Chosen) -> _Chosen:
    """Without a name, take the file's only class with a method `reset`."""
    classes = (node for node in parse(chosen.source, chosen.path.name).body if isinstance(node, ast.ClassDef))
    names = chosen.names or [node.name for node in classes if _defines(node, "reset")]
    if len(names) != 1:
        raise ConfigError(
            f"name one class with a method reset, like --environment-factory {chosen.example(names, 'Game')}"
        )
    return chosen._replace(names=names)


def _tools(chosen: _Chosen, class_name: str, reporter: Reporter) -> _Chosen:
    """Without names, take the file's list `tools`, or else its public functions that have a docstring."""
    file = chosen.path.name
    body = parse(chosen.source, file).body
    assigned = [ast.unparse(target) for node in body if isinstance(node, ast.Assign) for target in node.targets]
    names = chosen.names or [name for name in _LISTS if name in assigned][:1]
    if not names:
        others = (*outline(chosen.source, file).functions, class_name)
        public = [
            node for node in body if isinstance(node, _Function) and node.name[0] != "_" and node.name not in others
        ]
        names = [*dict.fromkeys(node.name for node in public if ast.get_docstring(node))]
        if bare := [node.name for node in public if node.name not in names]:
            reporter.warn(f"Not taken as tools, since they have no docstring: {', '.join(bare)}")
    if not names:
        raise ConfigError(
            f"{file} has no public function with a docstring. Write one, or name a class with "
            f"--environment-factory {shlex.quote(file)}:CLASS"
        )
    reporter.note(f"Tools, which any member can call with any arguments: {', '.join(names)}.")
    return chosen._replace(names=names)


def _has_get_reward(environment: _Chosen) -> bool:
    """For a subclass or a factory function, any such method in the founder's code counts."""
    (name,) = environment.names
    tree = parse(environment.source, environment.path.name)
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name == name and not node.bases:
            return _defines(node, "get_reward")
    modules = gather(environment.path, (), environment.source).modules
    trees = [tree, *(parse(source, dotted) for dotted, source in modules.items())]
    return b"OpenEnvSession" in environment.source or any(_defines(each, "get_reward") for each in trees)


def _defines(tree: ast.AST, name: str) -> bool:
    return any(isinstance(node, _Function) and node.name == name for node in ast.walk(tree))
