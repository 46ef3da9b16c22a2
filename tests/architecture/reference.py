"""Write docs/reference.md and the table of docs/from-trl.md from the code: `python -m tests.architecture.reference`."""

import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from p2prl.config import NodeConfig
from p2prl.recipe import Recipe
from p2prl.recipe.outdated import UNUSED_KEYS
from p2prl.recipe.trl_settings import COUNTERPARTS

PAGE = Path(__file__).parents[2] / "docs" / "reference.md"
TRL_PAGE = PAGE.with_name("from-trl.md")
BOUNDS = {"gt": ">", "ge": "≥", "lt": "<", "le": "≤"}
TEXT = """\
# Reference

Generated from the code by `python -m tests.architecture.reference`.

## Recipe keys

Every key but `name` is part of the swarm id, so a change needs [a successor](steering.md). `bin/p2prl recipe show NAME`
prints a recipe with all its values. *Experimental* keys work and will stay, but have no measured gain.
The section `[parent]` is left out here, since only `recipe continue` writes it.

A default is what a missing key means in schema 5; `recipe new` writes [better values](learning.md) for some.
A recipe means the same in every later release: before schema 5, `step_unsolved` and `relative_grad_norm` are off,
and before 4, `step_power` is 0.5.

{recipe}

## Objectives

A recipe's `objective.clip` and `objective.baseline` replace these defaults, and `objective.options` replaces both.

| name | options and their defaults |
|---|---|
{objectives}

## Node settings

These are [your own](node-reference.md#settings). `--set SECTION.KEY=VALUE` overrides `P2PRL_SECTION__KEY`, which overrides
`config.toml`.

{config}
"""


def is_section(kind: object) -> bool:
    return get_origin(kind) is None and isinstance(kind, type) and issubclass(kind, BaseModel)


def values(field: FieldInfo) -> str:
    if get_origin(field.annotation) is Literal:
        return ", ".join(f"`{value}`" for value in get_args(field.annotation))
    bounds = [(sign, getattr(rule, name, None)) for rule in field.metadata for name, sign in BOUNDS.items()]
    return ", ".join(f"{sign} {bound:g}" for sign, bound in bounds if bound is not None and bound < 10**9)


def tables(model: type[BaseModel], path: str = "") -> Iterator[str]:
    """Yield the table of a section's keys, and those of the sections in it."""
    rows = []
    inner = []
    for name, field in model.model_fields.items():
        if path + name in (*UNUSED_KEYS, "parent"):
            continue
        key = field.alias or name
        if is_section(field.annotation):
            inner += [f"### `[{path}{key}]`", *tables(field.annotation, f"{path}{key}.")]
            continue
        assert field.description, f"{path}{key} needs a docstring"
        default = "required" if field.is_required() else f"`{json.dumps(field.default)}`"
        rows.append(f"| `{key}` | {default} | {values(field)} | {' '.join(field.description.split())} |")
        if key == "mix":
            inner += [f"### `[[{path}{key}]]`", *tables(get_args(field.annotation)[0])]
    if rows:
        yield "\n".join(["| key | default | values | meaning |", "|---|---|---|---|", *rows])
    yield from inner


def option(key: str, default: object) -> str:
    if default is inspect.Parameter.empty:
        return f"`{key}` (from the recipe)"
    return f"`{key} = {json.dumps('none' if default is None else default)}`"


def objectives() -> Iterator[str]:
    from p2prl.objectives import BUILT_IN

    for name, objective in sorted(BUILT_IN.items()):
        options = [option(key, default) for key, default in objective.options.items()]
        yield f"| [`{name}`](../{objective.__module__.replace('.', '/')}.py) | {', '.join(options)} |"


def render() -> str:
    return TEXT.format(
        recipe="\n\n".join(tables(Recipe)), objectives="\n".join(objectives()), config="\n\n".join(tables(NodeConfig))
    )


def render_trl_page() -> str:
    rows = ["| TRL or peft | p2prl | note |", "|---|---|---|"]
    for names, setting, note in COUNTERPARTS:
        theirs = ", ".join(f"`{name}`" for name in names.split())
        rows.append(f"| {theirs} | {f'`{setting}`' if setting else 'none'} | {note} |")
    return re.sub(r"\| TRL or peft .*(\n\|.*)*", "\n".join(rows), TRL_PAGE.read_text())


if __name__ == "__main__":
    PAGE.write_text(render())
    TRL_PAGE.write_text(render_trl_page())
