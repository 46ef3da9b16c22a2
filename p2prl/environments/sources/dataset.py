"""Prompts from a data file: `dataset:FILE`.

Parameters are `hash` (of the file), `template` (text with {column} in it), `extract` (the part of a completion that counts),
`grader` and that grader's options. `fallback` is the grader of references that `grader` can't read.
`columns` are sent to members although nothing is known to read them.
`image_file` and `image_bytes` are the hash and the size of the file with the rows' images.
`revision` marks the file as converted; its values 2 and 3 are read and graded alike.

A recipe names the canonical file that `recipe new` writes. `p2prl env` also takes any other, and converts it on the fly.
"""

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.data import canonical, rows
from p2prl.data.convert import READER_PARAMS, Converted, convert, convert_options
from p2prl.data.extract import checked_rule
from p2prl.data.files import find_files
from p2prl.environments.graders.code import PythonTests
from p2prl.environments.graders.json_values import Json
from p2prl.environments.graders.math import MathGrader
from p2prl.environments.graders.text import F1, Choice, Exact, Grader, Number, Regex, WithFallback
from p2prl.environments.protocol import checked_revision, keywords, refuse_unknown
from p2prl.environments.sources.canonical_rows import CanonicalRows
from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest

GRADERS: dict[str, type[Grader]] = {
    "exact": Exact, "number": Number, "regex": Regex, "choice": Choice, "math": MathGrader, "python_tests": PythonTests,
    "f1": F1, "json": Json,
}  # fmt: skip
_DEFAULTS = {"hash": "", "template": "{question}", "answer": "answer", "extract": "all", "grader": "exact"}
_REVISION = {"revision": 2}
IMAGE_PARAMS = ("image_file", "image_bytes")
_OPTIONAL = ("columns", "fallback", *IMAGE_PARAMS)
_FALLBACKS: dict[str, dict[str, Any]] = {"exact": {}, "math": {"same_form": True, "no_copy": True}}
_ANY_OPTION = frozenset(name for grader in GRADERS.values() for name in keywords(grader))


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    return [(name, "", f"a data file in {path.parent}") for name, path in rows.data_files(folders).items()]


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return all parameters, with the values in force."""
    grader = GRADERS[params.get("grader", _DEFAULTS["grader"])]
    return {key: params.get(key, default) for key, default in (_DEFAULTS | _REVISION | keywords(grader)).items()}


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> CanonicalRows:
    """Raises ConfigError for a missing or different file, a missing column, a bad row or an unknown parameter."""
    owner = f"environment dataset:{name}"
    settings = {**_DEFAULTS, **{key: value for key, value in params.items() if key in _DEFAULTS}}
    for key, value in settings.items():
        if not isinstance(value, str):
            raise ConfigError(f"{owner}: {key} = {value!r} is not text; change it in the recipe")
    _revision_of(params, owner)
    if (kind := settings["grader"]) not in GRADERS:
        raise ConfigError(f"{owner} has no grader {kind!r}; did you mean {nearest(kind, GRADERS)!r}?")
    # A conversion takes more parameters, and may choose the grader.
    refuse_unknown(params, {*parameters(name, params), *_ANY_OPTION, *READER_PARAMS, *_OPTIONAL}, owner)
    return _load_canonical(name, params, checked_rule(settings["extract"], owner), rows.find_data(name, folders))


def _revision_of(params: Mapping[str, Any], owner: str) -> int:
    """Refuse the data of an outdated recipe, which pins a file that is not converted."""
    revision = checked_revision(params.get("revision", 1 if params.get("hash") else 2), owner)
    if revision == 1:
        raise ConfigError(
            f"{owner} has a grader of revision 1, which misjudges answers and no longer runs. Convert the data with "
            "`p2prl recipe continue`, or with `p2prl recipe new NAME --data FILE` and no parameter revision or hash"
        )
    return revision


def _load_canonical(name: str, params: Mapping[str, Any], rule: str, path: Path) -> CanonicalRows:
    expected_hash = params.get("hash", "")
    result = Converted()
    if canonical.is_canonical(path) and "answer" not in params and (expected_hash or "template" in params):
        digest = _checked_hash(path, expected_hash)
        file = canonical.CanonicalFile(path)
    elif expected_hash:
        _checked_hash(path, expected_hash)
        raise ConfigError(
            f"a recipe reads {path.name} only as `p2prl recipe new --data FILE` converts it, which also "
            "chooses the column of answers; make the recipe with that command"
        )
    else:
        digest = rows.data_hash(path) if path.suffix in rows.DATA_ENDINGS else ""
        with tempfile.NamedTemporaryFile() as converted:
            result = convert(find_files(str(path)), Path(converted.name), convert_options(params))
            file = canonical.CanonicalFile(Path(converted.name), path.name)
        params = new_params(params, result)
    owner = f"environment dataset:{name}"
    refuse_unknown(params, {*parameters(name, params), *_OPTIONAL}, owner)
    grader = make_grader(params.get("grader", "exact"), _options(params), owner)
    if kind := params.get("fallback"):
        if kind not in tuple(_FALLBACKS):
            raise ConfigError(f"{owner} has no fallback {kind!r}; write exact or math")
        grader = WithFallback(grader, make_grader(kind, _FALLBACKS[kind], owner))
    template = params.get("template", _DEFAULTS["template"])
    environment = CanonicalRows(f"dataset:{name}", file, template, grader, rule, digest)
    environment.notes = result.notes
    environment.unused_columns = result.unused_columns
    environment.guesses = result.guesses
    environment.params_in_force = {**params, "answer": result.answer}
    return environment


def new_params(user_params: Mapping[str, Any], converted: Converted) -> dict[str, Any]:
    """Return the parameters of a new recipe for converted data, with the user's own on top."""
    if converted.grader == "python_tests" and "sandbox" not in user_params:
        raise ConfigError(
            f"column {converted.answer!r} holds tests, so every member's machine would run what the model writes, in a "
            "sandbox. If you want that, add --param sandbox=bubblewrap"
        )
    revision = _revision_of(_REVISION | dict(user_params), "the data")
    params: dict[str, Any] = {"revision": revision, "template": converted.template}
    if converted.grader:
        params["grader"] = converted.grader
    if converted.grader == "math":  # otherwise a copy of the question can earn 1
        params |= {"same_form": True, "no_copy": True}
    if converted.fallback:
        params["fallback"] = converted.fallback
    if converted.decimal_comma:
        params["decimal_comma"] = True
    settled = ("revision", "template", "decimal_comma", *READER_PARAMS, *IMAGE_PARAMS)
    return params | {key: value for key, value in user_params.items() if key not in settled}


def _options(params: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in params.items() if key not in (*_DEFAULTS, *_REVISION, *_OPTIONAL)}


def _checked_hash(path: Path, expected_hash: str) -> str:
    digest = rows.data_hash(path)
    if expected_hash and expected_hash != digest:
        raise ConfigError(
            f"{path} has hash {digest[:16]}, the recipe wants {expected_hash[:16]}: "
            "it is another file or another version. Get the very file that the recipe names"
        )
    return digest


def make_grader(kind: str, options: Mapping[str, Any], owner: str) -> Grader:
    for name, default in keywords(GRADERS[kind]).items():
        value = options.get(name, default)
        wanted = type(default)
        if not isinstance(value, wanted) and not (wanted is float and type(value) is int):
            raise ConfigError(f"{owner}: {name} = {value!r} is not a valid {wanted.__name__}; change it in the recipe")
    try:
        return GRADERS[kind](**options)
    except ConfigError as error:
        raise ConfigError(f"{owner}: {error}") from error
