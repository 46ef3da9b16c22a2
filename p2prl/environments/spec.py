"""Open the environment of a recipe, if this machine may use it in that recipe's swarm.

Invariants: every node makes the same prompts. So the version that a recipe names must be the installed one,
environments of packages need a version, data files need a hash, and an environment that differs between Pythons needs
`same_python`.
"""

import platform
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2prl.environments.conversation import TurnRules
from p2prl.environments.mixture import Mixture, is_multi_turn
from p2prl.environments.protocol import Environment
from p2prl.environments.registry import full_name, load_environment
from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command
from p2prl.runtime.releases import UPDATE, too_old_for
from p2prl.runtime.text import quote

if TYPE_CHECKING:
    from p2prl.recipe import Recipe
    from p2prl.recipe.sections import (
        EnvironmentSection,
        MixMember,  # pydantic would double the time in which a process starts
    )

# Packages that our extras install. Recipes are untrusted, so we recommend installing only these.
PINNED = {"reasoning-gym==0.1.25": "tasks", "math-verify==0.9.0": "tasks", "verifiers==0.5.2": "verifiers"}


class Member(msgspec.Struct, frozen=True):
    """One environment of a mixture, or the only one."""

    name: str
    version: str = ""
    params: dict[str, Any] = {}
    weight: float = 1.0


class Spec(msgspec.Struct, frozen=True):
    """A recipe's environment settings, in a form that the environment process can read without pydantic."""

    members: tuple[Member, ...]
    mixed: bool = False
    same_python: str = ""
    folders: tuple[str, ...] = ()  # searched for data files
    rules: TurnRules = TurnRules()
    sets: tuple[Member, ...] = ()  # only to evaluate on
    preamble: tuple[dict[str, str], ...] = ()  # the recipe's system prompt and few-shot turns
    has_reward_code: bool = False
    has_tools: bool = False
    tools_revision: int = 1
    only_decodes: bool = False  # No environment is opened, so the process can only turn stored tokens into text.
    image_files: tuple[str, ...] = ()  # their hashes

    @property
    def may_need_torch(self) -> bool:
        """Whether an environment may be another package's, which could run a model."""
        names = [member.name for member in (*self.members, *self.sets)]
        are_ours = all(name == "addition" or name.startswith(("dataset:", "reasoning_gym:")) for name in names)
        return not (are_ours or self.only_decodes)

    @property
    def keeps_special_tokens(self) -> bool:
        """Whether rewards see tags like <answer> and </think> where these are special tokens."""
        return self.has_reward_code or any(
            each.name.startswith(("dataset:", "reasoning_gym:")) for each in self.members
        )


def spec_of(section: EnvironmentSection, folders: Sequence[Path], sets: Sequence[MixMember] = ()) -> Spec:
    members, evaluated = (
        tuple(Member(member.name, member.version, member.params, member.weight) for member in listed)
        for listed in (section.members, sets)
    )
    rules = TurnRules(section.max_turns, section.max_given_tokens)
    preamble = [{"role": "system", "content": section.system}] if section.system else []
    for example in section.examples:
        preamble += [{"role": "user", "content": example.user}, {"role": "assistant", "content": example.assistant}]
    return Spec(
        members=members,
        mixed=bool(section.mix),
        same_python=section.same_python,
        folders=tuple(map(str, folders)),
        rules=rules,
        sets=evaluated,
        preamble=tuple(preamble),
    )


def recipe_spec(recipe: Recipe, folders: Sequence[Path]) -> Spec:
    spec = spec_of(recipe.environment, folders, recipe.eval.sets)
    return msgspec.structs.replace(
        spec,
        has_reward_code=recipe.has_reward_code,
        has_tools=recipe.has_tools,
        tools_revision=recipe.tools.revision,
        image_files=tuple(recipe.image_files),
    )


def decode(text: str) -> Spec:
    try:
        return msgspec.json.decode(text, type=Spec)
    except msgspec.MsgspecError as error:
        raise ConfigError(f"the environment {quote(text)} can't be read: {error}") from error


def open_environment(spec: Spec, python: str = "", *, strict: bool = True) -> Environment:
    """Raises ConfigError if this machine lacks something. `python` is the running version, such as 3.14.

    With `strict` off, versions, hashes and `same_python` may be left out, to look at an environment without a swarm.
    """
    python = python or ".".join(platform.python_version_tuple()[:2])
    if spec.same_python and spec.same_python != python:
        raise ConfigError(
            f"the recipe wants Python {spec.same_python} on every node (same_python), this is {python}. Its owner can "
            f"move the run with `p2prl recipe continue --set 'environment.same_python=\"{python}\"'`"
        )
    if spec.has_tools and spec.tools_revision == 1:
        raise ConfigError("tools of revision 1 no longer run. Upgrade the recipe with `p2prl recipe continue`")
    opened = [_open(member, spec, strict) for member in spec.members]
    weights = [entry.weight for entry in spec.members]
    sets = [_open_set(member, spec, strict) for member in spec.sets]
    environment = Mixture(opened, weights, sets) if spec.mixed or sets else opened[0]
    if spec.rules.max_turns > 1 and not (spec.has_tools or is_multi_turn(environment)):
        raise ConfigError(
            f"{environment.name} is single-turn, but the recipe has max_turns = {spec.rules.max_turns}; take it out"
        )
    return environment


def _open(member: Member, spec: Spec, strict: bool) -> Environment:
    folders = [Path(folder) for folder in spec.folders]
    if strict and not member.params.get("hash") and full_name(member.name, folders).startswith("dataset:"):
        # Before the file is read: a stranger's recipe may name any.
        raise ConfigError(f"{quote(member.name)} has no hash in the recipe; `p2prl env show NAME` prints it")
    environment = load_environment(member.name, member.params, folders)
    if strict:
        _check_reproducible(member, environment, spec.same_python)
    return environment


def _open_set(member: Member, spec: Spec, strict: bool) -> Environment:
    """Open an evaluation set. If it is unavailable, only evaluations on it fail."""
    try:
        return _open(member, spec, strict)
    except ConfigError as error:
        return UnavailableEnvironment(member.name, error)


class UnavailableEnvironment:
    """Implements `protocol.Environment` for one that can't be opened."""

    version = ""
    num_prompts = None

    def __init__(self, name: str, why: ConfigError) -> None:
        self.name = name
        self._why = why

    def prompt(self, index: int) -> str:
        raise self._why

    def reward(self, index: int, answer: str | Sequence[str]) -> tuple[float, str]:
        raise self._why


def _check_reproducible(member: Member, environment: Environment, same_python: str) -> None:
    if member.version and member.version != environment.version:
        advice = "p2prl does not know what the recipe wants: install it only if you trust its author"
        if member.version in PINNED:
            advice = f"Install it: {install_command(PINNED[member.version])}"
        elif member.version.startswith("p2prl==") and too_old_for(member.version.removeprefix("p2prl==")):
            advice = f"To run it, {UPDATE}"
        elif member.version.startswith("p2prl=="):
            advice = "Tasks of p2prl need no version: take it out of the recipe, which makes a new swarm, or run that release"
        raise ConfigError(
            f"the recipe wants {quote(member.name)} from {quote(member.version)}, here it is {environment.version}: "
            f"its prompts could differ. {advice}"
        )
    if not member.version and not environment.version.startswith("p2prl=="):
        raise ConfigError(
            f'{quote(member.name)} has no version in the recipe; write version = "{environment.version}" beside its name'
        )
    unsafe = getattr(environment, "unsafe", "")
    if unsafe and not same_python:
        raise ConfigError(
            f"{quote(member.name)} is not the same everywhere ({unsafe}); take another, or set "
            '[environment] same_python = "3.14", so that only nodes with that Python join'
        )
