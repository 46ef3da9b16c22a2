"""Recipes as a founder gets them from `p2prl recipe new`: private. Each also has a key, so that nodes join by the file."""

from pathlib import Path
from typing import Any

from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home

KEY = {"admission_key": "5a" * 16}


def write_recipe(folder: Path, settings: dict[str, Any] | None = None, name: str = "sums", **options: Any) -> str:
    """Write a recipe for the built-in model, and return its path. `settings` are as in `--set`; None drops a key."""
    settings = {key: value for key, value in {**KEY, **(settings or {})}.items() if value is not None}
    request = RecipeRequest(name=name, path=folder / f"{name}.toml", settings=settings, **options)
    new_recipe(Home.locate(folder / "laptop"), request, Reporter())
    return str(request.path)


def default_recipe(folder: Path) -> str:
    """Return the file that a test's nodes share unless they name a recipe."""
    path = folder / "addition.toml"
    return str(path) if path.exists() else write_recipe(folder, name=path.stem)
