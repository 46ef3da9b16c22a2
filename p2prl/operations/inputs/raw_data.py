"""Convert the data sets of an outdated recipe, which name a file as it is, to canonical files.

Such a recipe reads JSONL, Parquet or Arrow without tidying them, and holds out a tenth of the rows by their numbers. The
conversion keeps those prompts and sides, so that no test row has been trained on.
"""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from string import ascii_uppercase
from typing import Any, NamedTuple

from tomlkit import TOMLDocument

from p2prl.core.runs import has_run_here
from p2prl.data import canonical
from p2prl.data.assertions import source_of_tests
from p2prl.data.convert import Converted
from p2prl.data.extract import extract
from p2prl.data.files import TEST, TRAIN
from p2prl.data.numbers import last_number, only_number
from p2prl.data.prompt_template import render
from p2prl.data.readers import arrow_rows
from p2prl.data.rows import data_hash, find_data, parts
from p2prl.data.split import held_out
from p2prl.environments.sources.dataset import new_params
from p2prl.errors import ConfigError
from p2prl.operations.inputs.data import keep_file, staged_file, store_data
from p2prl.operations.inputs.task import task_section
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home
from p2prl.runtime.text import quote

_PLACEHOLDER = re.compile(r"\{([A-Za-z0-9_ -]+)\}")


class _RawRow(NamedTuple):
    cells: dict[str, str]  # the columns that the template names, as the prompt shows them
    prompt: str
    answer: Any


def convert_raw_data(
    home: Home, document: TOMLDocument, recipe: Recipe, reporter: Reporter, *, keeps_task: bool = True
) -> None:
    """Store the canonical file of each such data set in the home, and name it in `document`. Raises ConfigError.

    Without `keeps_task`, the caller replaces the data to train on, so that need not be here.
    """
    environment = document["environment"]
    assert isinstance(environment, dict)
    tables = [*(environment.get("mix") or [environment]), *document.get("eval", {}).get("sets", ())]
    for table, member in zip(tables, (*recipe.environment.members, *recipe.eval.sets), strict=True):
        if not member.name.startswith("dataset:") or member.params.get("revision", 1) != 1:
            continue
        if not keeps_task and member in recipe.environment.members:
            continue
        params = {key: value for key, value in member.params.items() if key != "revision"}
        path = _find(home, recipe, member.name.removeprefix("dataset:"), params.get("hash"))
        if canonical.is_canonical(path) and "answer" not in params and not has_run_here(home, recipe):
            table["params"]["revision"] = 2  # The file has its own references and split.
            continue
        if member.version.startswith("p2prl=="):
            del table["version"]
        if rows := _raw_rows(path, params):
            table.update(_store(home, path, rows, params))
            reporter.note(f"{path.name} is converted for today's graders. Its prompts and its test set stay.")
        else:  # Nothing can have trained on it, so it is converted as new data is.
            has_reward = recipe.has_reward_code and member not in recipe.eval.sets
            stored = store_data(home, str(path), params, reporter, has_reward=has_reward)
            table.update(task_section(home, stored.name, stored.params))


def _find(home: Home, recipe: Recipe, name: str, expected_hash: object) -> Path:
    if not expected_hash:  # A stranger's recipe may name any file, and members would get what is converted.
        raise ConfigError(
            f"{quote(name)} has no hash in the recipe. Name it with `p2prl recipe new NAME --from RECIPE --data FILE`"
        )
    for folder in data_folders(home.data_folders(recipe.swarm_id)):
        with contextlib.suppress(ConfigError):
            if data_hash(path := find_data(name, [folder])) == expected_hash:
                return path
    raise ConfigError(
        f"there is no data file {quote(name)} with the recipe's hash here. Put that very file into {home.datasets}"
    )


def _raw_rows(path: Path, params: Mapping[str, Any]) -> list[_RawRow]:
    """Return no rows if the file or the parameters need the conversion of `recipe new`."""
    template = str(params.get("template", "{question}"))
    names = _PLACEHOLDER.findall(template)
    if not names or params.get("grader") in ("f1", "json") or "decimal_comma" in params:
        return []
    rows = []
    try:
        for columns in _objects(path):
            cells = {name: _as_text(columns[name]) for name in names}
            prompt = _PLACEHOLDER.sub(lambda match, cells=cells: cells[match[1]], template)
            rows.append(_RawRow(cells, prompt, columns[params.get("answer", "answer")]))
    except ValueError, LookupError, TypeError, RecursionError:
        return []
    has_assertions = params.get("grader") == "python_tests" and any(source_of_tests(row.answer) for row in rows)
    return [] if has_assertions or any(row.answer is None for row in rows) else rows


def _objects(path: Path) -> Iterator[Any]:
    for part in parts(path):
        if part.suffix == ".jsonl":
            with part.open("rb") as lines:
                yield from (json.loads(line) for line in lines if line.strip())
        else:
            yield from (columns for _, columns, _ in arrow_rows(part))


def _as_text(value: object) -> str:
    if value is None:
        raise ValueError("a cell is empty")
    if isinstance(value, list):
        value = "\n".join(f"{ascii_uppercase[index]}. {item}" for index, item in enumerate(value))
    return str(value).encode("utf-8", "replace").decode()


def _store(home: Home, path: Path, rows: Sequence[_RawRow], params: Mapping[str, Any]) -> dict[str, Any]:
    """Write the canonical file, and return the recipe's keys for it."""
    template = params.get("template", "{question}")
    grader = params.get("grader", "exact")
    keeps_template = all(_renders_alike(template, row) for row in rows)
    first_positions: dict[str, int] = {}
    with staged_file(home) as staged:
        with staged.open("wb") as file:
            for position, row in enumerate(rows):
                is_test = held_out(f"{params['hash']} {first_positions.setdefault(row.prompt, position)}")
                reference = _reference(row.answer, grader, f"row {position + 1} of {path.name}")
                cells = row.cells if keeps_template else {"prompt": row.prompt}
                columns = {"answer": reference, **cells, canonical.REFERENCE: [reference]}
                file.write(canonical.encode_row(TEST if is_test else TRAIN, columns))
        name, digest = keep_file(home, staged, path.name)
    converted = Converted(template=template if keeps_template else "{prompt}", grader=grader)
    return {"name": name, "params": new_params(params, converted) | {"hash": digest}}


def _renders_alike(template: str, row: _RawRow) -> bool:
    try:
        return render(template, row.cells, "")[0]["content"] == row.prompt
    except ConfigError:
        return False


def _reference(answer: Any, grader: str, where: str) -> Any:
    if grader == "python_tests":
        return answer
    if grader == "choice" and type(answer) is int and 0 <= answer < len(ascii_uppercase):
        return ascii_uppercase[answer]
    text = _as_text(str(answer))
    if grader != "number" or only_number(text) is not None:
        return text
    if (number := last_number(extract("boxed", text) or text)) is None:  # that of a worked solution
        raise ConfigError(
            f"the answer of {where}, {text[-50:]!r}, is not a plain number. Name the data with "
            "`p2prl recipe new NAME --data FILE`, which chooses a grader that suits it"
        )
    return str(number)
