"""Check the values of a recipe, and encode them in a canonical form. Pure.

The hash of that form is the swarm's id, so it must stay the same across releases. A schema is a version of the recipe
format.

Canonical form: sorted msgpack of every key but the name. Equal values of one type give the same bytes, however they were
written; true is not a number.

From schema 5 on, keys at their default are left out, so a new key changes no id. A default only changes with a new
schema. OLDER_DEFAULTS has what a recipe of an older schema means by a key that it doesn't set.

Up to schema 4, defaults are filled in. The form has the lowest schema that can express the recipe, without the keys that
are newer (NEWER_KEYS). Any later key is in it only where the recipe changes its value, so it needs no entry here.
"""

import math
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from pydantic import BaseModel, BeforeValidator, Field

from p2prl.recipe.outdated import RETIRED_KEYS

if TYPE_CHECKING:
    from p2prl.recipe import Recipe


def _keys(section: str, names: str) -> frozenset[str]:
    return frozenset(f"{section}.{name}" for name in names.split())


SCHEMA = 5
# Up to schema 4, an id covers these keys even at their defaults. Those of [reward] and [parent] count where that is used.
FILLED_IN = (
    frozenset({"schema", "name"})
    | _keys("model", "source hash")
    | _keys("environment", "name version params mix same_python max_turns max_given_tokens")
    | _keys("sampling", "group_size max_new_tokens temperature top_p top_k stop")
    | _keys("objective", "name clip baseline step_size step_power prox options")
    | _keys("learner", "groups_per_step longest_wait_s max_age max_in_flight learning_rate betas weight_decay")
    | _keys("learner", "max_grad_norm compute training micro_batch_tokens gradient_checkpointing committee")
    | _keys("learner", "learners checkpoint_every lora.rank lora.alpha lora.targets")
    | _keys("eval", "prompts every")
)
REWARD_KEYS = _keys("reward", "file hash functions weights format packages models")
PARENT_KEYS = _keys("parent", "swarm root generation step hash files origin")
NEWER_KEYS = {  # by the schema that added them; `_needs` has two newer values of older keys
    4: ("sampling.stop", "environment.max_turns", "environment.max_given_tokens", "objective.step_power"),
    3: ("environment.mix", "environment.same_python"),
    2: ("objective.prox", "objective.options", "learner.gradient_checkpointing", "learner.lora"),
}
OLDER_DEFAULTS: dict[int, dict[str, Any]] = {  # by the schema that replaced them
    4: {"objective.step_power": 0.5},
    5: {"objective.step_unsolved": False, "learner.relative_grad_norm": 0.0},
}
MAX_DEPTH = 6


def checked_param(value: Any, depth: int = 0) -> Any:
    """Return the value if TOML can express it and msgpack encodes it the same way on every machine."""
    if depth > MAX_DEPTH:
        raise ValueError(f"nested more than {MAX_DEPTH} deep")
    if isinstance(value, dict):
        if bad := [key for key in value if not isinstance(key, str)]:
            raise ValueError(f"{bad[0]!r} is not a name")
        return {key: checked_param(inner, depth + 1) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [checked_param(inner, depth + 1) for inner in value]
    if isinstance(value, int) and abs(value) > 2**53:
        raise ValueError(f"{value} is beyond 2**53")
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{value} is not a finite number")
    if not isinstance(value, (bool, int, float, str)):
        raise ValueError(f"{value!r} is not a number, text, list or table; write a date or time as text")
    return _unsigned_zero(value)


Params = Annotated[dict[str, Any], BeforeValidator(checked_param), Field(max_length=64)]


def older_defaults(schema: int) -> dict[str, Any]:
    """Return the defaults, by "section.key", that a recipe of this older schema has in place of the current ones."""
    return {path: value for ended, paths in OLDER_DEFAULTS.items() if schema < ended for path, value in paths.items()}


def canonical(recipe: Recipe) -> bytes:
    omits_defaults = recipe.schema_ >= 5
    value = recipe.model_dump(mode="json", by_alias=True, exclude={"name"}, exclude_defaults=omits_defaults)
    options = value.get("objective", {}).get("options", {})
    options |= {key: float(option) for key, option in options.items() if type(option) is int}  # 5 and 5.0 are the same
    if omits_defaults:
        return msgspec.msgpack.Encoder(order="sorted").encode(_unsigned_zero(value))
    filled_in = FILLED_IN
    filled_in |= REWARD_KEYS if recipe.has_reward_code else set()
    filled_in |= PARENT_KEYS if recipe.is_successor else set()
    _drop_later_defaults(recipe, value, filled_in)
    if not recipe.has_reward_code:
        value.pop("reward", None)
    lowest = next((schema for schema in NEWER_KEYS if _needs(recipe, schema)), 1)
    for path in (path for schema, paths in NEWER_KEYS.items() if schema > lowest for path in paths):
        section, key = path.split(".")
        del value[section][key]
    return msgspec.msgpack.Encoder(order="sorted").encode(_unsigned_zero(value | RETIRED_KEYS | {"schema": lowest}))


def _drop_later_defaults(
    section: BaseModel, value: dict[str, Any], filled_in: frozenset[str], prefix: str = ""
) -> None:
    """Remove each key at its default from the section's dump `value`, unless it is in `filled_in`."""
    for name, field in type(section).model_fields.items():
        key = field.alias or name
        path = prefix + key
        actual = getattr(section, name)
        if isinstance(actual, BaseModel):
            _drop_later_defaults(actual, value[key], filled_in, f"{path}.")
            if not value[key]:
                del value[key]
        elif path not in filled_in and actual == OLDER_DEFAULTS[5].get(path, field.default):
            del value[key]


def _needs(recipe: Recipe, schema: int) -> bool:
    """Whether the recipe uses a key or value that `schema` introduced."""
    if schema == 3 and any(isinstance(param, (list, dict)) for param in recipe.environment.params.values()):
        return True
    if schema == 2 and recipe.learner.training != "full":
        return True
    for path in NEWER_KEYS[schema]:
        name, key = path.split(".")
        section = getattr(recipe, name)
        if getattr(section, key) != OLDER_DEFAULTS[4].get(path, type(section).model_fields[key].default):
            return True
    return False


def _unsigned_zero(value: Any) -> Any:
    """Replace -0.0 by 0.0: they are equal, so they must give the same id."""
    if isinstance(value, dict):
        return {key: _unsigned_zero(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_unsigned_zero(inner) for inner in value]
    return value + 0.0 if isinstance(value, float) else value
