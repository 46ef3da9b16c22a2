"""Describe the signatures of public names, and find what would break a caller of the last release.

At a release, `python -m tests.architecture.signatures` replaces them and the surface in tests/releases.
"""

import importlib
import inspect
import json
from annotationlib import Format
from collections.abc import Iterator
from pathlib import Path

import p2prl

RELEASES = Path(__file__).parents[1] / "releases"
Signature = list[str]  # "name", "name=default", "*name" or "**name"; keyword-only parameters follow a "*"


def describe(function: object) -> Signature:
    described = []
    for parameter in inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in described:
            described.append("*")
        stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
        is_plain = isinstance(parameter.default, int | float | str | None)
        default = f"={parameter.default!r}" if is_plain else "=..."
        described.append(stars + parameter.name + ("" if parameter.default is parameter.empty else default))
    return described


def signatures(public: dict[str, str]) -> dict[str, Signature]:
    """Return the signature of each function, class and public method; an empty one for a property."""
    found = {}
    for module, names in public.items():
        for name in names.split():
            found |= dict(_signatures_of(f"{module}:{name}", getattr(importlib.import_module(module), name)))
    return found


def _signatures_of(name: str, value: object) -> Iterator[tuple[str, Signature]]:
    is_exception = isinstance(value, type) and issubclass(value, Exception)
    if is_exception or not callable(value) or not getattr(value, "__module__", "").startswith("p2prl"):
        return
    yield name, describe(value)
    bases = value.__mro__ if isinstance(value, type) else ()
    for member in sorted({member for base in bases if base.__module__.startswith("p2prl") for member in vars(base)}):
        attribute = None if member.startswith("_") else getattr(value, member, None)
        if isinstance(attribute, property):
            yield f"{name}.{member}", []
        elif inspect.isroutine(attribute) and callable(attribute):
            yield f"{name}.{member}", describe(attribute)


def accepts_calls_of(released: Signature, current: Signature) -> bool:
    """Whether positional parameters keep their places, all keep their names and defaults, and new ones are optional."""
    kept = [each.partition("=")[0] if each.partition("=")[0] in released else each for each in current]
    positional = [each for each in released[: [*released, "*"].index("*")] if not each.startswith("**")]
    added = set(kept) - set(released)
    return (
        kept[: len(positional)] == positional
        and set(released) - {"*"} <= set(kept)
        and all("=" in each or each.startswith("*") for each in added)
    )


if __name__ == "__main__":
    from tests.architecture.surface import surface
    from tests.architecture.test_public_imports import PUBLIC

    for kind, frozen in (("signatures", signatures(PUBLIC)), ("surface", surface())):
        rows = ",\n".join(f"{json.dumps(name)}: {json.dumps(value)}" for name, value in frozen.items())
        for earlier in RELEASES.glob(f"{kind}-*.json"):
            earlier.unlink()
        (RELEASES / f"{kind}-{p2prl.__version__}.json").write_text(f"{{\n{rows}\n}}\n")
