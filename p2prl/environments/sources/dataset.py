"""Prompts from a data file: `dataset:FILE`.

Parameters are `revision` (of the graders), `hash` (of the file), `template` (text with {column} in it), `extract` (the
part of a completion that counts), `grader` and that grader's options.

Revision 2 reads the canonical file that `recipe new` writes; `p2prl env` also takes any other and converts it on the fly.
Revision 1, the default so that older recipes keep their rewards, reads JSONL, Parquet and Arrow as they are, takes the
reference from the column `answer`, and holds out a tenth of the rows.
"""

import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.environments.data import canonical, rows
from p2prl.environments.data.convert import Converted, convert, convert_options
from p2prl.environments.data.files import find_files
from p2prl.environments.graders import revision2, revisions
from p2prl.environments.graders.code import PythonTests
from p2prl.environments.graders.extract import MISSING, checked_rule, extract, wrap
from p2prl.environments.graders.math import MathGrader
from p2prl.environments.graders.text import Choice, Exact, Grader, Number, Regex
from p2prl.environments.protocol import keywords, nearest, package_version, refuse_unknown
from p2prl.environments.sources.canonical_rows import CanonicalRows
from p2prl.environments.split import Split
from p2prl.errors import ConfigError

GRADERS: dict[str, type[Grader]] = {
    "exact": Exact, "number": Number, "regex": Regex, "choice": Choice, "math": MathGrader, "python_tests": PythonTests
}  # fmt: skip
_DEFAULTS = {"hash": "", "template": "{question}", "answer": "answer", "extract": "all", "grader": "exact"}
_REVISION = {"revision": 1}
_ANY_OPTION = frozenset(name for grader in GRADERS.values() for name in keywords(grader))
_PLACEHOLDER = re.compile(r"\{([A-Za-z0-9_ -]+)\}")
_MAX_PROMPT_CHARACTERS = 2**17
_MAX_CHARACTERS = 2**30  # of all prompts: a long template times many rows
_MAX_CHOICES = 26


class RowsEnvironment:
    """Implements `protocol.Environment` and `protocol.Answered`."""

    def __init__(
        self, name: str, prompts: Sequence[str], golds: Sequence[object], grader: Grader, rule: str, data_hash: str
    ) -> None:
        self.name = name
        self.version = package_version(grader.package)
        self.data_hash = data_hash
        self._prompts = prompts
        self._golds = golds  # reference answers, as the grader has parsed them
        self._grader = grader
        self._rule = rule  # the parameter `extract`
        self._split = Split.by_row(data_hash, prompts)  # maps a prompt index to a training or held-out row
        self.num_prompts: int | None = len(self._split.training)
        self.num_held_out = len(self._split.evaluation)

    def prompt(self, index: int) -> str:
        return self._prompts[self._split.place(index)]

    def answer(self, index: int) -> str | None:
        reference = self._grader.reference(self._golds[self._split.place(index)])
        return None if reference is None else wrap(self._rule, reference)

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        extracted = extract(self._rule, answer)
        if extracted is None:
            return 0.0, MISSING[self._rule]
        return self._grader.grade(self._golds[self._split.place(index)], extracted)


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    return [(name, "", f"a data file in {path.parent}") for name, path in rows.data_files(folders).items()]


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    return _DEFAULTS | _REVISION | keywords(GRADERS[params.get("grader", _DEFAULTS["grader"])])


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> RowsEnvironment | CanonicalRows:
    """Raises ConfigError for a missing or different file, a missing column, a bad row or an unknown parameter."""
    owner = f"environment dataset:{name}"
    settings = {**_DEFAULTS, **{key: value for key, value in params.items() if key in _DEFAULTS}}
    for key, value in settings.items():
        if not isinstance(value, str):
            raise ConfigError(f"{owner}: {key} = {value!r} is no text; change it in the recipe")
    if settings["grader"] not in GRADERS:
        raise ConfigError(
            f"{owner} has no grader {settings['grader']!r}; did you mean {nearest(settings['grader'], GRADERS)!r}?"
        )
    is_grader_unset = params.get("revision", 1) != 1 and "grader" not in params  # the conversion will choose the grader
    refuse_unknown(params, {*parameters(name, params), *(_ANY_OPTION if is_grader_unset else ())}, owner)
    rule = checked_rule(settings["extract"], owner)
    if revisions.checked_revision(params.get("revision", 1), owner) > 1:
        return _load_canonical(name, params, rule, rows.find_data(name, folders))
    grader = make_grader(settings["grader"], _options(params), owner)
    path = rows.find_data(name, folders)
    digest = _checked_hash(path, settings["hash"])
    prompts = []
    golds = []
    num_characters = 0
    for number, row in enumerate(rows.read_rows(path), 1):
        where = f"row {number} of {path.name}"
        prompts.append(_filled(settings["template"], row, where))
        num_characters += len(prompts[-1])
        if num_characters > _MAX_CHARACTERS:
            raise ConfigError(
                f"the prompts of {path} have more than {_MAX_CHARACTERS} characters; shorten the template"
            )
        golds.append(grader.for_prompt(grader.gold(_value(row, settings["answer"], where), where), prompts[-1]))
    return RowsEnvironment(f"dataset:{name}", prompts, golds, grader, rule, digest)


def _load_canonical(name: str, params: Mapping[str, Any], rule: str, path: Path) -> CanonicalRows:
    expected_hash = params.get("hash", "")
    notes: list[str] = []
    if canonical.is_canonical(path) and "answer" not in params and (expected_hash or "template" in params):
        digest = _checked_hash(path, expected_hash)
        file = canonical.CanonicalFile(path)
    elif expected_hash:
        _checked_hash(path, expected_hash)
        raise ConfigError(
            f"revision 2 reads {path.name} as `p2prl recipe new --env FILE` converts it, which also chooses the column "
            "of answers; make the recipe with that command"
        )
    else:
        digest = rows.data_hash(path) if path.suffix in rows.DATA_ENDINGS else ""
        with tempfile.NamedTemporaryFile() as converted:
            result = convert(find_files(str(path)), Path(converted.name), convert_options(params))
            file = canonical.CanonicalFile(Path(converted.name), path.name)
        params = new_params(params, result)
        notes = result.notes
    owner = f"environment dataset:{name}"
    refuse_unknown(params, parameters(name, params), owner)
    grader = make_grader(params.get("grader", "exact"), _options(params), owner, revision2.GRADERS)
    template = params.get("template", _DEFAULTS["template"])
    environment = CanonicalRows(f"dataset:{name}", file, template, grader, rule, digest)
    environment.notes = notes
    return environment


def new_params(user_params: Mapping[str, Any], converted: Converted) -> dict[str, Any]:
    """Return the parameters of a new recipe for converted data, with the user's own on top."""
    params: dict[str, Any] = {"revision": revisions.NEWEST_REVISION, "template": converted.template}
    if converted.grader:
        params["grader"] = converted.grader
    if converted.grader == "math":  # otherwise a copy of the question can earn 1
        params |= {"same_form": True, "no_copy": True}
    return params | {key: value for key, value in user_params.items() if key != "answer"}


def _options(params: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in params.items() if key not in _DEFAULTS | _REVISION}


def _checked_hash(path: Path, expected_hash: str) -> str:
    digest = rows.data_hash(path)
    if expected_hash and expected_hash != digest:
        raise ConfigError(
            f"{path} has hash {digest[:16]}, the recipe wants {expected_hash[:16]}: "
            "it is another file or another version. Get the very file that the recipe names"
        )
    return digest


def make_grader(
    kind: str, options: Mapping[str, Any], owner: str, graders: Mapping[str, type[Grader]] = GRADERS
) -> Grader:
    for name, default in keywords(graders[kind]).items():
        value = options.get(name, default)
        wanted = type(default)
        if not isinstance(value, wanted) and not (wanted is float and type(value) is int):
            raise ConfigError(f"{owner}: {name} = {value!r} is no {wanted.__name__}; change it in the recipe")
    try:
        return graders[kind](**options)
    except ConfigError as error:
        raise ConfigError(f"{owner}: {error}") from error


def _filled(template: str, row: rows.Row, where: str) -> str:
    text = _PLACEHOLDER.sub(lambda match: _as_text(_value(row, match[1], where), where), template)
    if not text.strip() or len(text) > _MAX_PROMPT_CHARACTERS:
        raise ConfigError(f"the prompt of {where} has {len(text)} characters; it takes 1 to {_MAX_PROMPT_CHARACTERS}")
    return text


def _as_text(value: object, where: str) -> str:
    """Return a list, such as choices, as lettered lines."""
    if isinstance(value, list):
        if len(value) > _MAX_CHOICES:
            raise ConfigError(f"{where} has a list of {len(value)}, and there are {_MAX_CHOICES} letters; shorten it")
        return "\n".join(f"{chr(ord('A') + index)}. {item}" for index, item in enumerate(value))
    return str(value)


def _value(row: rows.Row, column: str, where: str) -> object:
    if row.get(column) is None:
        if not row or column in row:
            raise ConfigError(f"{where} has nothing in column {column!r}; fill it or remove the row")
        raise ConfigError(f"{where} has no column {column!r}; did you mean {nearest(column, row)!r}?")
    return row[column]
