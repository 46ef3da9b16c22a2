"""Check the values of a recipe, and encode them in a canonical form. Pure.

The hash of that form is the swarm's id, so it must stay the same across releases. A schema is a version of the recipe
format.

Canonical form: sorted msgpack of every key but the name. Equal values of one type give the same bytes, however they were
written; true is not a number.

From schema 5 on, keys at their default are left out, so a new key changes no id. A default only changes with a new
schema. OLDER_DEFAULTS has what a recipe of an older schema means by a key that it doesn't set.

Up to schema 4, defaults are filled in. The form has the lowest schema that can express the recipe, without the keys that
are newer (NEWER_KEYS). Keys of schema 5 are in it only where such a recipe sets them.
"""

import math
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from pydantic import BeforeValidator, Field

if TYPE_CHECKING:
    from p2prl.recipe import Recipe

SCHEMA = 5
NEWER_KEYS = {  # by the schema that added them; `_needs` has two newer values of older keys
    4: ("sampling.stop", "environment.max_turns", "environment.max_given_tokens", "objective.step_power"),
    3: ("environment.mix", "environment.same_python"),
    2: ("objective.prox", "objective.options", "learner.gradient_checkpointing", "learner.lora"),
}
OLDER_DEFAULTS: dict[int, dict[str, Any]] = {  # by the schema that replaced them
    4: {"objective.step_power": 0.5},
    5: {
        "objective.step_unsolved": False,
        "objective.solved": "one",
        "objective.reward_noise": 0.0,
        "objective.kl_base": 0.0,
        "objective.entropy_floor": 0.0,
        "objective.entropy_weight": 0.05,
        "learner.relative_grad_norm": 0.0,
        "learner.optimiser": "adamw",
        "learner.versions": 0,
        "learner.fill_step": False,
        "learner.screening": 1,
        "model.files": "",
        "model.template_options": {},
        "environment.system": "",
        "environment.examples": [],
        "learner.founder": "",
        "learner.part_share": 0.01,
        "learner.part_bits": 4,
        "learner.members": "roster",
        "sampling.draws": "free",
        "sampling.precisions": ["float32", "bfloat16", "int8"],
        "sampling.by_difficulty": False,
        "sampling.hard_group_size": 0,
        "eval.average": 1,
        "eval.nodes": 2,
        "eval.sets": [],
    },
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


def canonical(recipe: "Recipe") -> bytes:
    omits_defaults = recipe.schema_ >= 5
    value = recipe.model_dump(mode="json", by_alias=True, exclude={"name"}, exclude_defaults=omits_defaults)
    options = value.get("objective", {}).get("options", {})
    options |= {key: float(option) for key, option in options.items() if type(option) is int}  # 5 and 5.0 are the same
    if omits_defaults:
        return msgspec.msgpack.Encoder(order="sorted").encode(_unsigned_zero(value))
    if not recipe.has_reward_code:
        del value["reward"]
    if not recipe.is_successor:  # it continues no earlier run
        del value["parent"]
    if not recipe.needs:  # it names no minimum release
        del value["needs"]  # newer than these schemas, as those in OLDER_DEFAULTS
    for path, before in OLDER_DEFAULTS[5].items():
        section, key = path.split(".")
        if value[section][key] == before:
            del value[section][key]
    lowest = next((schema for schema in NEWER_KEYS if _needs(recipe, schema)), 1)
    for path in (path for schema, paths in NEWER_KEYS.items() if schema > lowest for path in paths):
        section, key = path.split(".")
        del value[section][key]
    return msgspec.msgpack.Encoder(order="sorted").encode(_unsigned_zero(value | {"schema": lowest}))


def _needs(recipe: "Recipe", schema: int) -> bool:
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
