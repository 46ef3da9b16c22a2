"""Convert a user's data set to the canonical file, in one streaming pass, and choose the grader that suits it.

The canonical file is the JSON Lines form that peers exchange (`canonical`). A layout says which columns hold the prompt and
the reference answer.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO

from p2prl.environments.data import canonical
from p2prl.environments.data.canonical import REFERENCE, SPLIT, SYSTEM
from p2prl.environments.data.files import TEST, TRAIN, VALIDATION, DataFile, split_of
from p2prl.environments.data.layout import known_columns, recognise, references, with_derived, worked_answer
from p2prl.environments.data.prompt_template import Message, as_text, fields, is_chat, is_empty, lookup, render
from p2prl.environments.data.readers import Row, read_rows
from p2prl.environments.graders.numbers import is_number, only_number
from p2prl.environments.split import held_out
from p2prl.errors import ConfigError

PROGRESS_ROWS = 50_000
# In JSON, "\frac" and "\times" with one backslash are a form feed and a tab.
_LOST_BACKSLASH = re.compile(r"[\f\b][a-z]{2}|\t(?:imes|ext|heta|an\b|frac)|\r(?:ight|ho\b)")
_MATH = re.compile(r"\\[A-Za-z]+|[0-9a-z)]\^|^[(\[]-?[0-9].*,.*[)\]]$")


@dataclass(frozen=True)
class ConvertOptions:
    """What the user chose; "" leaves a choice to the conversion. `has_reward`: reward functions replace the grader."""

    template: str = ""
    answer: str = ""  # the column of reference answers
    grader: str = ""
    has_reward: bool = False
    num_shots: int = 0
    is_test_only: bool = False  # for evaluation, which needs no training rows


@dataclass
class Converted:
    """`examples` are the few-shot turns, and `notes` what the user should know about the data."""

    template: str = ""
    grader: str = ""
    is_chat: bool = False
    columns: tuple[str, ...] = ()
    test_columns: set[str] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)
    examples: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def convert_options(params: Mapping[str, Any], has_reward: bool = False, num_shots: int = 0) -> ConvertOptions:
    chosen: dict[str, Any] = {key: str(params.get(key, "")) for key in ("template", "answer", "grader")}
    return ConvertOptions(**chosen, has_reward=has_reward, num_shots=num_shots)


def convert(
    files: Sequence[DataFile],
    target: Path,
    options: ConvertOptions,
    progress: Callable[[int], None] = lambda num_rows: None,
) -> Converted:
    """Write the canonical file. Raises ConfigError that names the row, the column and the remedy."""
    with target.open("wb") as output:
        return _Conversion(files, output, options, progress).run()


class _Conversion:
    def __init__(
        self, files: Sequence[DataFile], output: BinaryIO, options: ConvertOptions, progress: Callable[[int], None]
    ) -> None:
        self._files = files
        self._output = output
        self._options = options
        self._progress = progress
        self._result = Converted()
        self._kinds = Counter[str]()  # of the references
        self._test_prompts = set[bytes]()
        self._lost_backslash = ""
        first = next((row for split, row in self._rows(files) if split in ("", TRAIN) or options.is_test_only), None)
        if first is None and options.is_test_only:
            raise ConfigError(f"{files[0].path.name} has no rows; name another test set")
        if first is None:
            raise ConfigError(f"{files[0].path.name} has no rows to train on; name the training data with --env")
        self._layout = recognise(first.columns, first.where, options.template, options.answer)
        self._first = first
        # Sheets, JSON keys and a column named split can hold splits too, so all rows have to be looked at.
        rows_name_splits = bool(first.part) or any(name in first.columns for name in ("split", SPLIT))
        self._splits = {split for split, _ in self._rows(files)} if rows_name_splits else {file.split for file in files}
        self._rows_name_splits = rows_name_splits

    def _rows(self, files: Sequence[DataFile]) -> Iterator[tuple[str, Row]]:
        known = known_columns(self._options.template, self._options.answer)
        for file in files:
            for row in read_rows(file.path, known):
                declared = row.columns.get(SPLIT) or row.columns.get("split") or row.part
                yield file.split or (split_of(declared) if isinstance(declared, str) else ""), row

    def run(self) -> Converted:
        layout = self._layout
        result = self._result
        if not layout.answer and not self._options.has_reward and REFERENCE not in self._first.columns:
            raise ConfigError(
                f"{self._first.where} has the columns {', '.join(self._first.columns)}, and none is known as the answer. "
                "Name it with --param answer=COLUMN, or score completions yourself with --reward FILE"
            )
        test_split = next((split for split in (TEST, VALIDATION) if split in self._splits), "")
        test_files = [
            file for file in self._files if file.split == test_split or (self._rows_name_splits and not file.split)
        ]
        for split, row in self._rows(test_files if test_split else ()):
            if split == test_split:
                self._add(row, TEST)
        if test_split and not result.counts[TEST]:
            raise ConfigError(f"{test_files[0].path.name} has no rows; name another test set, or none")
        for split, row in self._rows([file for file in self._files if file.split in ("", TRAIN)]):
            if split in ("", TRAIN):
                self._add(row, TRAIN if test_split else "")
        if test_split and not result.counts[TRAIN] and not self._options.is_test_only:
            raise ConfigError("no row is left to train on: all are in the test set or used as examples; add rows")
        result.template = layout.template
        result.grader = "" if self._options.has_reward else self._options.grader or self._best_grader()
        result.is_chat = any(is_chat(lookup(self._first.columns, name)) for name in fields(layout.template))
        result.columns = tuple(self._first.columns)
        result.notes += self._notes(test_split)
        return result

    def _add(self, row: Row, split: str) -> None:
        """Write a row. Without a `split`, the hash of its prompt decides, so that equal prompts stay together."""
        counts = self._result.counts
        layout = self._layout
        # `with_derived` joins Alpaca's instruction and input into one column.
        columns = with_derived(layout, {name: value for name, value in row.columns.items() if name != SPLIT})
        messages = render(layout.template, columns, row.where)
        text = "\n".join(message["content"] for message in messages if message["role"] != "system")
        digest = blake2b(text.strip().encode(), digest_size=12).digest()
        if split == TEST:
            self._test_prompts.add(digest)
            self._result.test_columns.update(row.columns)
        elif digest in self._test_prompts:
            counts["leaked"] += 1
            return
        split = split or (TEST if held_out(text) else TRAIN)
        if answers := self._references(columns, row.where):
            columns[REFERENCE] = answers
        if layout.system and not is_empty(system := lookup(columns, layout.system)):
            columns[SYSTEM] = as_text(system)
        if not self._lost_backslash and _LOST_BACKSLASH.search(f"{text} {' '.join(map(as_text, answers))}"):
            self._lost_backslash = row.where
        if split == TRAIN and len(self._result.examples) < self._options.num_shots:
            self._add_example(messages, columns, row.where)
            return
        line = canonical.encode_row(split, columns)
        if len(line) > canonical.MAX_LINE_BYTES:
            raise ConfigError(f"{row.where} has over {canonical.MAX_LINE_BYTES:,} bytes; shorten or remove it")
        if self._output.tell() + len(line) > canonical.MAX_BYTES:
            raise ConfigError(
                f"the data passes {canonical.MAX_BYTES:,} bytes at {row.where}; take fewer rows or columns"
            )
        self._output.write(line)
        counts[split] += 1
        if counts.total() % PROGRESS_ROWS == 0:
            self._progress(counts.total())

    def _add_example(self, messages: list[Message], columns: Mapping[str, Any], where: str) -> None:
        replies = columns.get(REFERENCE) if self._is_choice else worked_answer(self._layout, columns, where)
        if not replies:
            raise ConfigError(f"--shots needs rows with an answer, and {where} has none")
        self._result.examples.append({"user": messages[-1]["content"], "assistant": as_text(replies[0])})

    @property
    def _is_choice(self) -> bool:
        return self._options.grader == "choice" or (not self._options.grader and bool(self._layout.choices))

    def _references(self, columns: Mapping[str, Any], where: str) -> list[Any]:
        options = self._options
        name = self._layout.answer
        if options.grader in ("python_tests", "regex"):  # tests and patterns are taken as they are
            value = lookup(columns, name)
            answers = [] if is_empty(value) else [value if options.grader == "python_tests" else as_text(value)]
        elif options.has_reward:  # the functions get every column, whatever it holds
            try:
                return references(self._layout, columns, where, self._is_choice)
            except ConfigError:
                return []
        else:
            answers = references(self._layout, columns, where, self._is_choice)
        if not answers:
            raise ConfigError(f"{where} has nothing in column {name!r}; fill it or remove the row")
        for text in answers if options.grader in ("", "number") else ():
            if options.grader and only_number(text) is None:
                raise ConfigError(
                    f"column {name!r} of {where} has {text[:50]!r}, which is not one number; correct it, or take "
                    "--param grader=math or grader=exact"
                )
            self._kinds["number" if is_number(text) else "math" if _MATH.search(text) else "text"] += 1
        return answers

    def _best_grader(self) -> str:
        kinds = self._kinds
        if self._is_choice:
            return "choice"
        if kinds["math"] and kinds["math"] + kinds["number"] > kinds["text"]:
            return "math"
        return "exact" if kinds["text"] else "number"

    def _notes(self, test_split: str) -> Iterator[str]:
        counts = self._result.counts
        used = {name.lower() for name in fields(self._layout.template)}
        if counts["leaked"]:
            yield f"{counts['leaked']:,} training rows have the prompt of a test row, and are left out"
        if not (counts[TEST] and counts[TRAIN]) and not self._options.is_test_only:
            yield "there are too few rows to hold some out, so versions are evaluated on the training rows"
        if test_split == TEST and VALIDATION in self._splits:
            yield "the validation split is not used; to evaluate on it, name it with --test"
        if self._layout.choices and not used & set(self._layout.choices) and not self._result.is_chat:
            yield f"the template does not show the column {self._layout.choices[0]!r}, so the model sees no options"
        if self._lost_backslash:
            yield (
                f"{self._lost_backslash} has a control character where LaTeX seems meant: in JSON, double each "
                "backslash, as in \\\\frac"
            )
        if self._result.grader == "exact" and self._kinds["number"] > self._kinds["text"]:
            yield f"{self._kinds['text']:,} answers are no numbers, so all are compared as text; or set grader=math"
