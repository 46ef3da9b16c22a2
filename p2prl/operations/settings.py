"""Bring a founder's settings into one form, so that nested and dotted keys mean the same. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel

from p2prl.errors import ConfigError
from p2prl.recipe import Recipe

_TAKE_NONE = ("objective.clip", "objective.step_size", "objective.prox", "objective.options.")


def defaults(section: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each dotted key with its default."""
    for name, field in section.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from defaults(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + (field.alias or name), field.default


def dotted(settings: Mapping[str, Any], model: type[BaseModel] = Recipe) -> dict[str, Any]:
    """Return the values by their dotted keys. An empty section sets nothing, and any other empty table clears its key."""
    sections = _sections(model)
    found: dict[str, Any] = {}

    def add(path: str, value: Any) -> None:
        if isinstance(value, Mapping) and (path in sections or (value and not any("." in key for key in value))):
            for key, inner in value.items():
                add(f"{path}.{key}", inner)
        elif found.setdefault(path, value) != value:
            raise ConfigError(f"{path} is set twice, to {found[path]!r} and to {value!r}. Leave one out")

    for path, value in settings.items():
        add(path, value)
    return found


def without_none(settings: Mapping[str, Any], model: type[BaseModel] = Recipe, prefix: str = "") -> dict[str, Any]:
    """Replace None, which TOML lacks and an empty value in YAML gives, by the key's own empty value."""
    if not isinstance(settings, Mapping):
        raise ConfigError(f"the settings are a {type(settings).__name__}. Pass a dict, or TRL's config as trl_config")
    empty = {key: value for key, value in defaults(model) if value in ("", (), {})}
    empty |= {section: {} for section in _sections(model)}
    filled = {}
    for key, value in settings.items():
        path = f"{prefix}{key}"
        if isinstance(value, Mapping):
            value = without_none(value, model, f"{path}.")
        elif value is None and (path in empty or path.startswith(_TAKE_NONE)):
            value = empty.get(path, "none")
        elif value is None or (isinstance(value, list | tuple) and None in value):
            raise ConfigError(f"{path} has an empty value. Give it one, or leave the key out")
        filled[key] = value
    return filled


def _sections(model: type[BaseModel]) -> set[str]:
    return {key.rpartition(".")[0] for key, _ in defaults(model)}
