"""Empty prompts, for a recipe without data: its environment's `reset` writes each task."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.environments.protocol import package_version, refuse_unknown

NAME = "empty:episodes"


class EmptyPrompts:
    """Implements `Environment` and `TabularEnvironment` of `protocol`."""

    name = NAME
    version = package_version("p2prl")
    num_prompts = None

    def prompt(self, index: int) -> str:
        return ""

    def columns(self, index: int) -> dict[str, Any]:
        return {}

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        return 0.0, "these prompts need an environment; name one with --environment-factory"


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    """It is not listed, since it is no task by itself."""
    return []


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    return {}


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> EmptyPrompts:
    refuse_unknown(params, (), "a recipe without data")
    return EmptyPrompts()
