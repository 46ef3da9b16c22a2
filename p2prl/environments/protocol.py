"""The interfaces of environments and of their sources.

Invariants: an environment is deterministic. The same version, parameters and index give the same prompt and rewards on
every machine, because receivers recompute rewards. Indices from `HELD_OUT_FROM` on are for evaluation only: an
environment gives other prompts there than in training, as far as it has enough of them.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from p2prl import __version__
from p2prl.data.split import HELD_OUT_FROM as HELD_OUT_FROM
from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest

SETS_FROM = 2**44  # first prompt index of the recipe's extra evaluation sets
SET_SIZE = 2**32  # indices reserved for each such set


class Environment(Protocol):
    """Makes prompts and scores completions.

    `version` is the environment's package, as `package==version`. `num_prompts` counts training prompts; None for an
    endless generator. A reward is in [0, 1] and has a reason. `answer` is the completion: a text, or if the environment is
    `Conversing` one text per turn.

    Optional attributes: `unsafe`, why its prompts differ between machines; `data_hash`, the hash of its data file;
    `num_held_out`, the size of its test set; and `skips_thoughts`, whether it grades only the text after </think>.
    """

    @property
    def name(self) -> str: ...
    @property
    def version(self) -> str: ...
    @property
    def num_prompts(self) -> int | None: ...
    def prompt(self, index: int) -> str: ...
    def reward(self, index: int, answer: Any) -> tuple[float, str]: ...


@runtime_checkable
class Answered(Protocol):
    """An environment that knows references, as a text or one text per turn. Only checks ask for them."""

    def answer(self, index: int) -> str | Sequence[str] | None: ...


@runtime_checkable
class ChatEnvironment(Protocol):
    """An environment whose prompts are chats. `prompt` then gives the text that people read."""

    def messages(self, index: int) -> list[dict[str, str]]: ...


@runtime_checkable
class TabularEnvironment(Protocol):
    """An environment whose prompts have columns, as JSON values, which a recipe's reward functions get."""

    def columns(self, index: int) -> dict[str, Any]: ...


@runtime_checkable
class Conversing(Protocol):
    """A multi-turn environment. It replies to the policy's turns so far; None ends the conversation.

    The same turns always get the same reply: the environment keeps no state between calls.
    """

    def respond(self, index: int, answers: Sequence[str]) -> str | None: ...


@runtime_checkable
class Replaying(Protocol):
    """A `Conversing` environment that computes the replies to all turns in one pass."""

    def responses(self, index: int, answers: Sequence[str]) -> Sequence[str]: ...


class Source(Protocol):
    """Environments of one kind. A module can be a source: these are its functions.

    `entries` returns name, version and description of each environment on this machine. `parameters` returns all
    parameters with their defaults, None for those without; `params` are the ones that are set. `load` raises
    ConfigError for an unknown name, parameter or value, and if a package is missing. `folders` hold data files.
    """

    def entries(self, folders: Sequence[Path]) -> Iterable[tuple[str, str, str]]: ...
    def parameters(self, name: str, params: Mapping[str, Any]) -> Mapping[str, Any]: ...
    def load(self, name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> Environment: ...


def keywords(kind: Callable[..., Any]) -> dict[str, Any]:
    """Return the parameters of a class or function with their defaults, None for those without."""
    return {
        name: None if parameter.default is parameter.empty else parameter.default
        for name, parameter in inspect.signature(kind, annotation_format=Format.FORWARDREF).parameters.items()
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    }


def package_version(package: str) -> str:
    """Return `package==version`, or "" if the package is not installed."""
    try:
        return f"{package}=={__version__ if package == 'p2prl' else version(package)}"
    except PackageNotFoundError:
        return ""


def checked_revision(revision: object, owner: str) -> int:
    if type(revision) is not int or not 1 <= revision <= 3:
        raise ConfigError(f"{owner}: revision = {revision!r} is unknown; write 2")
    return revision


def refuse_unknown(names: Iterable[str], known: Iterable[str], owner: str) -> None:
    known = sorted(known)
    for name in names:
        if name not in known:
            hint = f"did you mean {nearest(name, known)!r}?" if known else "it has none"
            raise ConfigError(f"{owner} has no parameter {name!r}; {hint}")
