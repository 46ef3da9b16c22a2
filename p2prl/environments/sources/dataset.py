"""Prompts from a data file: `dataset:FILE`.

In: a JSONL, parquet or arrow file (or a folder of them), the columns to use, a grader. Out: prompts and rewards by
index.

Parameters are `hash` (of the file, as `p2prl env show` prints it), `template` (text with {column} in it), `answer` (the
column of right answers), `extract` (the part of an answer that counts), `grader` and that grader's options. A tenth of
the rows is held out, the same rows in every environment made from the file.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.environments.data import rows
from p2prl.environments.graders.code import PythonTests
from p2prl.environments.graders.extract import MISSING, checked_rule, extract, wrap
from p2prl.environments.graders.math import MathGrader
from p2prl.environments.graders.text import Choice, Exact, Grader, Number, Regex
from p2prl.environments.protocol import keywords, nearest, package_version, refuse_unknown
from p2prl.environments.split import Split
from p2prl.errors import ConfigError

GRADERS: dict[str, type[Grader]] = {
    "exact": Exact, "number": Number, "regex": Regex, "choice": Choice, "math": MathGrader, "python_tests": PythonTests
}  # fmt: skip
_DEFAULTS = {"hash": "", "template": "{question}", "answer": "answer", "extract": "all", "grader": "exact"}
_PLACE = re.compile(r"\{([A-Za-z0-9_ -]+)\}")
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
        self._golds = golds
        self._grader = grader
        self._rule = rule
        self._split = Split.by_row(data_hash, prompts)
        self.num_prompts: int | None = len(self._split.training)

    def prompt(self, index: int) -> str:
        return self._prompts[self._split.place(index)]

    def answer(self, index: int) -> str | None:
        right = self._grader.reference(self._golds[self._split.place(index)])
        return None if right is None else wrap(self._rule, right)

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        counts = extract(self._rule, answer)
        if counts is None:
            return 0.0, MISSING[self._rule]
        return self._grader.grade(self._golds[self._split.place(index)], counts)


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    return [(name, "", f"a data file in {path.parent}") for name, path in rows.data_files(folders).items()]


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    return _DEFAULTS | keywords(GRADERS[params.get("grader", _DEFAULTS["grader"])])


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> RowsEnvironment:
    """Raises ConfigError for a missing or different file, a missing column, a bad row or an unknown parameter."""
    owner = f"environment dataset:{name}"
    own = {**_DEFAULTS, **{key: value for key, value in params.items() if key in _DEFAULTS}}
    for key, value in own.items():
        if not isinstance(value, str):
            raise ConfigError(f"{owner}: {key} = {value!r} is no text; change it in the recipe")
    if own["grader"] not in GRADERS:
        raise ConfigError(f"{owner} has no grader {own['grader']!r}; did you mean {nearest(own['grader'], GRADERS)!r}?")
    refuse_unknown(params, parameters(name, params), owner)
    grader = make_grader(own["grader"], {key: params[key] for key in params if key not in _DEFAULTS}, owner)
    rule = checked_rule(own["extract"], owner)
    path = rows.find_data(name, folders)
    found = rows.data_hash(path)
    if own["hash"] and own["hash"] != found:
        raise ConfigError(
            f"{path} has hash {found[:16]}, the recipe wants {own['hash'][:16]}: "
            "it is another file or another version. Get the very file that the recipe names"
        )
    prompts = []
    golds = []
    num_characters = 0
    for number, row in enumerate(rows.read_rows(path), 1):
        where = f"row {number} of {path.name}"
        prompts.append(_filled(own["template"], row, where))
        num_characters += len(prompts[-1])
        if num_characters > _MAX_CHARACTERS:
            raise ConfigError(
                f"the prompts of {path} have more than {_MAX_CHARACTERS} characters; shorten the template"
            )
        golds.append(grader.for_prompt(grader.gold(_value(row, own["answer"], where), where), prompts[-1]))
    return RowsEnvironment(f"dataset:{name}", prompts, golds, grader, rule, found)


def make_grader(kind: str, options: Mapping[str, Any], owner: str) -> Grader:
    for name, default in keywords(GRADERS[kind]).items():
        value = options.get(name, default)
        wanted = type(default)
        if not isinstance(value, wanted) and not (wanted is float and type(value) is int):
            raise ConfigError(f"{owner}: {name} = {value!r} is no {wanted.__name__}; change it in the recipe")
    try:
        return GRADERS[kind](**options)
    except ConfigError as error:
        raise ConfigError(f"{owner}: {error}") from error


def _filled(template: str, row: rows.Row, where: str) -> str:
    text = _PLACE.sub(lambda found: _as_text(_value(row, found[1], where), where), template)
    if not text.strip() or len(text) > _MAX_PROMPT_CHARACTERS:
        raise ConfigError(f"the prompt of {where} has {len(text)} characters; it takes 1 to {_MAX_PROMPT_CHARACTERS}")
    return text


def _as_text(value: object, where: str) -> str:
    """Return a list, such as choices, as lettered lines."""
    if isinstance(value, list):
        if len(value) > _MAX_CHOICES:
            raise ConfigError(f"{where} has a list of {len(value)}, and there are {_MAX_CHOICES} letters; shorten it")
        return "\n".join(f"{chr(ord('A') + place)}. {item}" for place, item in enumerate(value))
    return str(value)


def _value(row: rows.Row, column: str, where: str) -> object:
    if row.get(column) is None:
        if not row or column in row:
            raise ConfigError(f"{where} has nothing in column {column!r}; fill it or remove the row")
        raise ConfigError(f"{where} has no column {column!r}; did you mean {nearest(column, row)!r}?")
    return row[column]
