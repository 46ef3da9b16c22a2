"""Fixtures: packages with environments, found by their entry points, and a sandbox."""

from collections.abc import Callable
from pathlib import Path

import pytest

from p2prl.environments.isolation.sandbox import Sandbox, SandboxLimits
from tests import plugins


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """`install("my-tasks", {"doubles": "my_tasks:Doubles"}, "my_tasks", code)` puts it on the path of this process."""
    monkeypatch.syspath_prepend(str(tmp_path / "site"))

    def made(package: str, points: dict[str, str], module: str, code: str) -> Path:
        return plugins.install(tmp_path / "site", package, {module: code}, **points)

    return made


@pytest.fixture(scope="session")
def sandbox() -> Sandbox:
    """Gives honest programs enough time on a busy machine."""
    return Sandbox(SandboxLimits(wall_s=60.0, cpu_s=1))
