"""Turn the user's data set into the environment of a new recipe: convert it once, and store it by its hash."""

import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.data import hub, rows
from p2prl.data.columns import Readers, column_names, shed
from p2prl.data.convert import Converted, convert, convert_options
from p2prl.data.files import HUB_PREFIX, TEST, TRAIN, VALIDATION, DataFile, find_files, split_of
from p2prl.data.gallery import ImageRules
from p2prl.environments.sources.dataset import new_params
from p2prl.errors import ConfigError
from p2prl.operations.inputs.data_source import whole_copy
from p2prl.operations.inputs.images import keep_images, open_gallery
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home


class StoredData(NamedTuple):
    name: str  # of the environment
    params: dict[str, Any]
    converted: Converted


class SharedFile(NamedTuple):
    name: str  # of the environment
    hash: str
    withheld: list[str]


def store_data(
    home: Home,
    source: str,
    params: dict[str, Any],
    reporter: Reporter,
    test: str = "",
    *,
    has_reward: bool = False,
    num_shots: int = 0,
    has_reset: bool = False,
    earlier: Path | None = None,
    demonstrated: frozenset[str] = frozenset(),
    code_words: Collection[str] | None = None,
    images: ImageRules = ImageRules(),
) -> StoredData:
    """Convert `source` and the test set `test` into the node's folder of data sets. One of the two may be empty.

    `earlier` is the data file of the run that is continued. Data to train on keeps only the columns that its prompt and
    its grader read, or that are among `code_words`. Where the code's lookups are not known, it keeps all.
    """
    files = source_files(source, reporter) if source else []
    if test:
        files = [*(file for file in files if file.split in ("", TRAIN)), *_test_files(test, reporter)]
    options = replace(
        convert_options(params, has_reward, num_shots),
        is_test_only=not source,
        has_reset=has_reset,
        earlier=earlier,
        demonstrated=demonstrated,
        code_words=frozenset(code_words or ()),
    )
    with staged_file(home) as staged, open_gallery(home, images) as gallery:
        options = replace(options, gallery=gallery)
        converted = convert(files, staged, options, lambda count: reporter.note(f"{count:,} rows converted"))
        written = new_params(params, converted)
        if source and (code_words is not None or not has_reward):
            name, digest, _ = share_file(home, staged, source, params | written, code_words)
        else:
            name, digest = keep_file(home, staged, source or test)
        with (home.datasets / name.removeprefix("dataset:")).open("rb") as lines:
            written |= keep_images(home, gallery, lines, reporter)
    counts = converted.counts
    scorer = f"the grader is {converted.grader}" if converted.grader else "your functions score the completions"
    sizes = f"{counts[TRAIN]:,} rows to train on, {counts[TEST]:,}" if source else f"{counts[TEST]:,} rows"
    reporter.note(f"{sizes} to test on; {scorer}.")
    for note in converted.notes:
        reporter.warn(note)
    return StoredData(name, written | {"hash": digest}, converted)


def listed_columns(params: Mapping[str, Any]) -> list[str]:
    listed = params.get("columns", [])
    if isinstance(listed, str):  # A shell takes the quotes out of ["a", "b"].
        return [name.strip() for name in listed.strip("[] ").split(",") if name.strip()]
    if not isinstance(listed, list) or not all(isinstance(name, str) for name in listed):
        raise ConfigError(f"columns = {listed!r} is not a list of names; write it like --param columns=topic,level")
    return list(map(str, listed))


def share_file(
    home: Home, whole: Path, source: str, params: Mapping[str, Any], code_words: Collection[str] | None
) -> SharedFile:
    """Store what members get of a canonical file. `code_words` is None for a data set that a grader scores."""
    listed = listed_columns(params)
    readers = Readers(
        template=params.get("template", "{question}"),
        answer=params.get("answer", ""),
        grader=params.get("grader", ""),
        has_code=code_words is not None,
        named={*listed, *(code_words or ())},
    )
    with staged_file(home) as staged:
        lost = shed(whole, staged, readers)
        present, withheld = column_names(staged)
        if unknown := [name for name in listed if name.casefold() not in map(str.casefold, (*present, "reference"))]:
            known = ", ".join(sorted({*present, *withheld}))
            raise ConfigError(f"the data has no column {unknown[0]!r}; it has {known}. Correct the parameter columns")
        if not lost:
            shutil.copyfile(whole, staged)
        name, digest = keep_file(home, staged, source)
        if lost:
            copy = whole_copy(home, name)
            copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.copyfile(whole, staged)
            shutil.move(staged, copy)
    return SharedFile(name, digest, withheld)


@contextmanager
def staged_file(home: Home) -> Iterator[Path]:
    home.datasets.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=home.datasets, prefix=".") as folder:
        yield Path(folder) / "rows.jsonl"


def keep_file(home: Home, staged: Path, source: str) -> tuple[str, str]:
    """Move a canonical file among the home's data sets. Returns the name of its environment, and its hash."""
    digest = rows.data_hash(staged)
    stem = re.sub(r"[^A-Za-z0-9_-]+", "-", Path(source.rstrip("/")).name.partition(".")[0]).strip("-")
    name = f"{stem[:48] or 'data'}-{digest[:8]}.jsonl"
    os.replace(staged, home.datasets / name)
    return f"dataset:{name}", digest


def stem_of(environment: str) -> str:
    """Return the name that `keep_file` was given for this environment."""
    return re.sub(r"^dataset:|-[0-9a-f]{8}\.jsonl$", "", environment)


def source_files(source: str, reporter: Reporter, *, is_test: bool = False) -> list[DataFile]:
    if not source.startswith(HUB_PREFIX):
        return find_files(source)
    files, summary = hub.download(source, is_test=is_test)
    reporter.note(summary)
    return files


def _test_files(source: str, reporter: Reporter) -> list[DataFile]:
    """Return the test split of `source`, or all its files where it has no splits."""
    files = source_files(source, reporter, is_test=True)
    for split in (TEST, VALIDATION, ""):
        if chosen := [DataFile(file.path, TEST) for file in files if file.split == split]:
            return chosen
    raise ConfigError(f"{source} has only a {split_of(files[0].path.name) or TRAIN} split; name a test set with --test")
