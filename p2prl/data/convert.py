"""Convert a user's data set to the canonical file, row by row, and choose the grader that suits it.

The canonical file is the JSON Lines form that peers exchange (`canonical`). A layout says which columns hold the prompt and
the reference answer.

The hash that chooses the test rows ignores outer spaces and how accents are encoded. A new test set is filled up to 16
prompts, or to a fifth of the data if that is less. With an environment, the whole row counts in place of its prompt. A row
that occurs ten times or more is then a game whose tasks `reset` draws, and its copies go into both sets.
"""

import json
import re
import shlex
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO

from p2prl.data import canonical, images
from p2prl.data.assertions import read_assertions, source_of_tests
from p2prl.data.canonical import CHAT, OWN_COLUMNS, REFERENCE, SPLIT, SYSTEM, TOOLS
from p2prl.data.chats import Turn, from_json, read_chat, read_tools, with_system_role
from p2prl.data.demonstrations import task_of
from p2prl.data.files import TEST, TRAIN, VALIDATION, DataFile, split_of
from p2prl.data.gallery import Gallery
from p2prl.data.guesses import Guess, Guesses
from p2prl.data.layout import PROMPTS, first_column, known_columns, may_be_solution, recognise, unnested, with_derived
from p2prl.data.numbers import is_number, only_number
from p2prl.data.prompt_template import (
    MAX_PROMPT_CHARACTERS,
    Message,
    as_text,
    fields,
    is_chat,
    is_empty,
    lookup,
    render,
)
from p2prl.data.readers import Row, read_rows
from p2prl.data.references import ODD_SHARE, References
from p2prl.data.replay import Replay
from p2prl.data.split import HELD_OUT_SHARE, MIN_TEST_TASKS, held_out, more_to_hold_out, rank
from p2prl.data.tables import Reading, folded
from p2prl.errors import ConfigError
from p2prl.models.images.marks import images_of

PROGRESS_ROWS = 50_000
MAX_COLUMNS = 200  # that are reported as unused, or added to rows that lack them
MANY_TEST_ROWS = 20
NUM_COMPARED = 200  # rows, in whose other columns the reference is looked for
_NO_PROMPT = [{"role": "user", "content": ""}]  # where `reset` writes all of it, as in TRL
PROSE_WORDS = 16  # no completion repeats a longer reference word for word
# Only the conversion needs these, so no recipe has them.
READER_PARAMS = ("answer", "encoding", "sheet", "numbering", "images")
# In JSON, "\frac" and "\times" with one backslash are a form feed and a tab.
_LOST_BACKSLASH = re.compile(r"[\f\b][a-z]{2}|\t(?:imes|ext|heta|an\b|frac)|\r(?:ight|ho\b)")
_MATH = re.compile(r"\\[A-Za-z]+|[0-9a-z)]\^|^[(\[]-?[0-9].*,.*[)\]]$")


@dataclass(frozen=True)
class ConvertOptions:
    """What the user chose; "" leaves a choice to the conversion. `has_reward`: reward functions replace the grader."""

    template: str = ""
    answer: str = ""  # the column of reference answers
    grader: str = ""
    fallback: str = ""  # the grader of references that are no numbers
    has_reward: bool = False
    num_shots: int = 0
    is_test_only: bool = False  # for evaluation, which needs no training rows
    encoding: str = ""
    sheet: str = ""
    numbering: str = ""
    decimal_comma: bool | None = None
    has_reset: bool = False  # an environment's `reset` gets each row, and may write the prompt
    images: str = ""  # one of `images.MODES`
    code_words: frozenset[str] = frozenset()  # the columns that the reward code looks up
    earlier: Path | None = None  # the canonical file of the run that is continued, which may be missing
    demonstrated: frozenset[str] = frozenset()  # The run's warm start has trained on these tasks; see `task_of`.
    gallery: Gallery | None = None  # It takes the rows' images.


@dataclass
class Converted:
    """`examples` are the few-shot turns, and `notes` all that the user should know about the data, as sentences."""

    template: str = ""
    answer: str = ""
    grader: str = ""
    fallback: str = ""
    is_chat: bool = False
    columns: tuple[str, ...] = ()
    test_columns: set[str] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)
    examples: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unused_columns: tuple[str, ...] = ()
    guesses: tuple[Guess, ...] = ()
    decimal_comma: bool = False


def convert_options(params: Mapping[str, Any], has_reward: bool = False, num_shots: int = 0) -> ConvertOptions:
    chosen: dict[str, Any] = {
        key: str(params.get(key, "")) for key in ("template", "grader", "fallback", *READER_PARAMS)
    }
    chosen["grader"] = chosen["grader"] or ("python_tests" if "sandbox" in params else "")
    if not isinstance(decimal_comma := params.get("decimal_comma"), bool | None):
        raise ConfigError(f"decimal_comma = {decimal_comma!r} is unknown; write true or false")
    if chosen["images"] not in ("", *images.MODES):
        raise ConfigError(f"images = {chosen['images']!r} is unknown; write one of {', '.join(images.MODES)}")
    return ConvertOptions(**chosen, has_reward=has_reward, num_shots=num_shots, decimal_comma=decimal_comma)


def convert(
    files: Sequence[DataFile],
    target: Path,
    options: ConvertOptions,
    progress: Callable[[int], None] = lambda num_rows: None,
) -> Converted:
    """Write the canonical file. Raises ConfigError that names the row, the column and the remedy."""
    guesses = Guesses()
    try:
        return _write(files, target, options, guesses, progress)
    except MemoryError:
        pass  # the error below is raised after the traceback has let go of the rows
    except ConfigError as error:
        causes = "".join(f". Note that {guess.text}" for guess in guesses if guess.kind in ("formula", "sheets"))
        raise ConfigError(f"{error}{causes}") from None
    raise ConfigError(f"{files[0].path.name} does not fit into memory; save it as JSONL, with at most 16 MiB in a row")


def _write(
    files: Sequence[DataFile], target: Path, options: ConvertOptions, guesses: Guesses, progress: Callable[[int], None]
) -> Converted:
    """A new run's test set is filled up, and a continued run's tasks stay on their sides."""
    with target.open("wb") as output, ExitStack() as stack:
        conversion = _Conversion(files, output, options, guesses, progress, stack)
        if options.earlier is not None:
            # Its notes are not about the new data.
            reader = _Conversion(files, output, options, Guesses(), progress, stack)
            return conversion.run(reader.sides_in(options.earlier))
        result = conversion.run({})
    if not (more := conversion.missing_test_tasks()):
        return result
    with target.open("wb") as output, ExitStack() as stack:
        return _Conversion(files, output, options, Guesses(), progress, stack).run(dict.fromkeys(more, TEST))


class _Conversion:
    def __init__(
        self,
        files: Sequence[DataFile],
        output: BinaryIO,
        options: ConvertOptions,
        guesses: Guesses,
        progress: Callable[[int], None],
        stack: ExitStack,
    ) -> None:
        """`stack` closes the files that are read."""
        self._guesses = guesses
        reading = Reading(
            known_columns(options.template, options.answer),
            options.encoding,
            options.sheet,
            guesses,
            images=options.images,
            gallery=options.gallery,
        )
        folder = Path(output.name).parent
        self._read = cache(lambda path: stack.enter_context(closing(Replay(read_rows(path, reading), folder))))
        self._num_words = Counter[str]()  # by column, of the text that no prompt already has
        self._tells = Counter[str]()  # by column, the cells that state the reference less those that don't
        self._files = files
        self._output = output
        self._options = options
        self._progress = progress
        self._result = Converted()
        self._kinds = Counter[str]()  # of the references
        self._test_tasks = set[bytes]()
        self._sides: Mapping[bytes, str] = {}  # of the tasks for which their hash does not decide
        self._held_out = set[bytes]()  # this and the next are collected only while the test set is too small
        self._training_ranks: dict[bytes, int] = {}
        self._num_repeats = Counter[bytes]()  # so far, of the rows that are games
        self._lost_backslash = ""
        self._with_images = Counter[bool]()  # of the rows
        first = next((row for split, row in self._rows(files) if split in ("", TRAIN) or options.is_test_only), None)
        if first is None and options.is_test_only:
            raise ConfigError(f"{files[0].path.name} has no rows; name another test set")
        if first is None:
            raise ConfigError(f"{files[0].path.name} has no rows to train on; name the training data with --data")
        self._layout = recognise(
            first.columns,
            first.where,
            guesses,
            options.template,
            options.answer,
            options.grader,
            options.has_reward,
            options.has_reset,
        )
        self._used = self._layout.used
        self._passes_tools = "tools" not in self._used
        self._answers = References(
            self._layout,
            lambda: (row for _, row in self._rows(files)),
            Guesses() if options.has_reward else guesses,  # reward functions get the columns as they are
            options.numbering,
            options.decimal_comma,
        )
        self._has_spans = (
            "answer_start" in str(lookup(first.columns, self._layout.answer)) or "is_impossible" in first.columns
        )
        self._first = first
        # Sheets, JSON keys and a column named split can hold splits too, so all rows have to be looked at.
        rows_name_splits = bool(first.part) or any(name in first.columns for name in ("split", SPLIT))
        self._splits = {split for split, _ in self._rows(files)} if rows_name_splits else {file.split for file in files}
        self._rows_name_splits = rows_name_splits
        # A row that is repeated often stands for a game, whose tasks `reset` draws. It belongs to both splits.
        copies = Counter(_digest(_as_task(row)) for _, row in self._rows(files if options.has_reset else ()))
        self._games = {digest for digest, count in copies.items() if count >= HELD_OUT_SHARE}
        self._shared_columns: dict[str, str] = {}  # by their name in any case

    def _find_shared_columns(self) -> None:
        """Reward functions get None for a column that only other rows have, as they do from a `datasets.Dataset`."""
        for split, row in self._rows(self._files):
            for name in row.columns if split in ("", TRAIN) or self._options.is_test_only else ():
                if name not in (*OWN_COLUMNS, CHAT, TOOLS) and len(self._shared_columns) < MAX_COLUMNS:
                    self._shared_columns.setdefault(name.casefold(), name)

    def _without_gaps(self, columns: Mapping[str, Any]) -> dict[str, Any]:
        present = set(map(str.casefold, columns))
        return {**columns, **{name: None for key, name in self._shared_columns.items() if key not in present}}

    def _rows(self, files: Sequence[DataFile]) -> Iterator[tuple[str, Row]]:
        for file in files:
            for outer in self._read(file.path):
                inner = enumerate(unnested(outer.columns, self._options.template), 1)
                for row in [Row(f"item {number} in {outer.where}", each, outer.part) for number, each in inner] or [
                    outer
                ]:
                    declared = row.columns.get(SPLIT) or row.columns.get("split") or row.part
                    yield file.split or (split_of(declared) if isinstance(declared, str) else ""), self._tidied(row)

    def _tidied(self, row: Row) -> Row:
        columns = {name: with_system_role(value) if is_chat(value) else value for name, value in row.columns.items()}
        if self._options.has_reset and not self._options.template:
            name = first_column(columns, PROMPTS) or "prompt"
            if is_empty(lookup(columns, name)):
                columns[name] = _NO_PROMPT
        return row._replace(columns=columns)

    def sides_in(self, earlier: Path) -> dict[bytes, str]:
        """Return the side of each task of a canonical file, as far as its rows have this data's columns."""
        sides: dict[bytes, str] = {}
        if not canonical.is_canonical(earlier):
            return sides
        with earlier.open("rb") as file:
            for stored in map(json.loads, file):
                row = Row("", {name: cell for name, cell in stored.items() if name not in (*OWN_COLUMNS, CHAT, TOOLS)})
                with suppress(ConfigError):
                    text = _text_of(self._prompt(with_derived(self._layout, dict(row.columns)), row.where))
                    digest = _digest(self._task(row, text))
                    sides[digest] = TRAIN if sides.get(digest) == TRAIN else stored[SPLIT]
        return sides

    def missing_test_tasks(self) -> list[bytes]:
        return more_to_hold_out(self._training_ranks, len(self._held_out))

    def run(self, sides: Mapping[bytes, str]) -> Converted:
        self._sides = sides
        layout = self._layout
        result = self._result
        if not layout.answer and not self._options.has_reward and REFERENCE not in self._first.columns:
            raise ConfigError(
                f"{self._first.where} has the columns {', '.join(self._first.columns)}, and none is known as the answer. "
                "Name it with --param answer=COLUMN, or score completions yourself with --reward FILE"
            )
        if self._options.has_reward and not self._options.has_reset:
            self._find_shared_columns()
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
        if not self._output.tell() and result.counts["unanswerable"]:
            raise ConfigError(f"no row of {self._files[0].path.name} has an answer; name other data")
        if test_split and not result.counts[TRAIN] and not self._options.is_test_only:
            raise ConfigError("no row is left to train on: all are in the test set or used as examples; add rows")
        result.template = layout.template
        result.answer = layout.answer
        result.grader = "" if self._options.has_reward else self._options.grader or self._best_grader()
        if result.grader == "number" and self._kinds["math"] + self._kinds["text"] + self._kinds["json"]:
            is_math = self._kinds["math"] > self._kinds["text"] + self._kinds["json"]
            result.fallback = self._options.fallback or ("math" if is_math else "exact")
        result.is_chat = any(is_chat(lookup(self._first.columns, name)) for name in fields(layout.template))
        result.columns = tuple(self._without_gaps(self._first.columns))
        result.decimal_comma = result.grader == "number" and bool(self._answers.decimal_comma)
        shown = images.COLUMNS if self._with_images[True] else ()
        ours = ("split", *OWN_COLUMNS, CHAT, TOOLS, *self._options.code_words, *shown)
        result.unused_columns = tuple(
            name for name in self._num_words if folded(name) not in self._used and name not in ours
        )
        result.guesses = tuple(self._guesses)
        result.notes += self._notes(test_split)
        return result

    def _add(self, row: Row, split: str) -> None:
        """Write a row. Without a `split`, the hash of its task decides, so that equal tasks stay together."""
        counts = self._result.counts
        layout = self._layout
        if self._has_spans and not self._options.has_reward and not self._answers.worked(row):
            counts["unanswerable"] += 1
            return
        columns = with_derived(
            layout, {name: value for name, value in row.columns.items() if name not in (SPLIT, CHAT, TOOLS)}
        )
        messages = self._prompt(columns, row.where)
        self._add_tools(columns, row.where)
        text = _text_of(messages)
        self._with_images[bool(images_of(messages))] += 1
        for name, value in self._cells(row.columns):
            if not is_empty(value) and len(self._num_words) < MAX_COLUMNS:
                is_missed = isinstance(value, str) and value.strip() not in text
                self._num_words[name] += value.count(" ") if is_missed else 0
        task = self._task(row, text)
        digest = _digest(task)
        if split == TEST:
            self._test_tasks.add(digest)
            self._result.test_columns.update(row.columns)
        elif digest in self._games:
            self._num_repeats[digest] += 1
            split = split or (TRAIN if self._num_repeats[digest] % HELD_OUT_SHARE else TEST)
        elif digest in self._test_tasks:
            counts["leaked"] += 1
            return
        is_demonstrated = self._options.demonstrated and task_of(messages) in self._options.demonstrated
        split = split or (TRAIN if is_demonstrated and digest not in self._sides else self._side_of(task, digest))
        if answers := self._references(row):
            columns[REFERENCE] = answers
        for name, value in self._cells(row.columns) if counts.total() < NUM_COMPARED else ():
            if isinstance(value, str) and value.strip():
                self._tells[name] += 1 if any(_states(value, as_text(each)) for each in answers) else -1
        if layout.system and not is_empty(system := lookup(columns, layout.system)):
            columns[SYSTEM] = as_text(system)
        if not self._lost_backslash and _LOST_BACKSLASH.search(f"{text} {' '.join(map(as_text, answers))}"):
            self._lost_backslash = row.where
        if split == TRAIN and len(self._result.examples) < self._options.num_shots:
            self._add_example(messages, columns, row.where)
            return
        line = canonical.encode_row(split, self._without_gaps(columns), keeps_order=self._options.has_reward)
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

    def _task(self, row: Row, text: str) -> str:
        """Return what rows of the same task have in common, however their file was saved."""
        if self._options.has_reset:
            return _as_task(row)
        return unicodedata.normalize("NFC", text).strip()

    def _side_of(self, task: str, digest: bytes) -> str:
        side = self._sides.get(digest) or (TEST if held_out(task) else TRAIN)
        if len(self._held_out) < MIN_TEST_TASKS:
            if side == TEST:
                self._held_out.add(digest)
            else:
                self._training_ranks[digest] = rank(task)
        return side

    def _cells(self, columns: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield a row's columns. An object of which only a part is used gives its parts, like `info.passage`."""
        for key, value in columns.items():
            name = prefix + key
            if isinstance(value, dict) and any(used.startswith(f"{folded(name)}.") for used in self._used):
                yield from self._cells(value, f"{name}.")
            else:
                yield name, value

    def _prompt(self, columns: dict[str, Any], where: str) -> list[Turn]:
        return images.with_images(self._chat(columns, where), columns, where)

    def _chat(self, columns: dict[str, Any], where: str) -> list[Turn]:
        """Return the row's prompt. One that the template alone can't give is added to the columns."""
        template = self._layout.template
        name = next((name for name in fields(template) if is_chat(lookup(columns, name))), "")
        chat = read_chat(lookup(columns, name), where) if name else []
        has_tool_turns = any(turn["role"] == "tool" or "tool_calls" in turn for turn in chat)
        ends_with_reply = bool(chat) and chat[-1]["role"] == "assistant"
        is_begun = ends_with_reply and self._layout.begins_answer(name) and "tool_calls" not in chat[-1]
        if chat and chat[-1]["role"] == "user" and is_empty(chat[-1]["content"]):
            if not self._options.has_reset:
                raise ConfigError(
                    f"the user's last message in column {name!r} of {where} is empty; fill it or remove the row"
                )
            return self._add_chat(chat, columns, where)
        if is_begun:
            self._guesses.add(
                "begun_answer", f"the prompt of {where} ends with a begun answer, which the model continues"
            )
        elif not has_tool_turns:
            return render(template, columns, where)
        elif ends_with_reply:
            chat.pop()
        asked = next((turn for turn in reversed(chat) if turn["role"] == "user"), None)
        if asked is None:
            raise ConfigError(f"the chat in column {name!r} of {where} has no user's message; correct it")
        asked["content"] = render(template, columns | {name: asked["content"]}, where)[-1]["content"]
        return self._add_chat(chat, columns, where)

    def _add_chat(self, chat: list[Turn], columns: dict[str, Any], where: str) -> list[Turn]:
        columns[CHAT] = json.dumps(chat, ensure_ascii=False)
        if len(columns[CHAT]) > MAX_PROMPT_CHARACTERS:
            raise ConfigError(f"the prompt of {where} has over {MAX_PROMPT_CHARACTERS:,} characters; shorten it")
        return chat

    def _add_tools(self, columns: dict[str, Any], where: str) -> None:
        tools = read_tools(lookup(columns, "tools")) if self._passes_tools else []
        if tools is None:
            text = f"column 'tools' of {where} holds no JSON schemas of functions, so the model does not see it"
            self._guesses.add("tools", f"{text}. To show it as it is, put {{tools}} into the template", "unread")
        elif tools:
            self._guesses.add("tools", "the prompt offers the functions of column 'tools'; their calls are not run")
            self._used.add("tools")
            columns[TOOLS] = json.dumps(tools, ensure_ascii=False)

    def _add_example(self, messages: list[Message], columns: dict[str, Any], where: str) -> None:
        if CHAT in columns or self._layout.has_assertions or images_of(messages):
            raise ConfigError(f"--shots needs a plain question and answer, which {where} is not; leave it out")
        replies = columns.get(REFERENCE) if self._is_choice else self._answers.worked(Row(where, columns))
        if not replies:
            raise ConfigError(f"--shots needs rows with an answer, and {where} has none")
        self._result.examples.append({"user": messages[-1]["content"], "assistant": as_text(replies[0])})

    @property
    def _is_choice(self) -> bool:
        return self._options.grader == "choice" or (not self._options.grader and bool(self._layout.choices))

    def _references(self, row: Row) -> list[Any]:
        options = self._options
        name = self._layout.answer
        where = row.where
        value = self._answers.whole(row)
        if options.has_reward:  # the functions get every column, whatever it holds
            try:
                is_nested = any(isinstance(answer, list | dict) for answer in self._answers.worked(row))
                return (
                    [] if is_nested and not isinstance(value, str) else self._answers.final(row, self._is_choice, False)
                )
            except ConfigError:
                return []
        if value in ([], {}) and (options.grader == "json" or self._kinds["json"]):  # such as no tool call
            return [as_text(value)]
        if is_empty(value):
            answers = []
        elif options.grader == "python_tests" or self._layout.has_assertions:
            return [self._tests(value, row)]
        elif options.grader in ("json", "regex"):
            self._kinds["prose"] += _is_prose(as_text(value))
            return [as_text(value)]
        else:
            reads_numbers = options.grader in ("", "number", "math") and not self._has_spans
            answers = self._answers.final(row, self._is_choice, reads_numbers)
        if not answers:
            raise ConfigError(f"{where} has nothing in column {name!r}; fill it or remove the row")
        for text in answers if options.grader in ("", "number") else ():
            if options.grader and not options.fallback and only_number(text) is None:
                raise ConfigError(
                    f"column {name!r} of {where} has {text[:50]!r}, which is not one number; correct it, or take "
                    "--param grader=math, or --param fallback=exact for such rows"
                )
            self._kinds["number" if options.grader and only_number(text) is not None else _kind(text)] += 1
        self._kinds["prose"] += all(map(_is_prose, answers))
        return answers

    def _tests(self, value: Any, row: Row) -> Any:
        if source := source_of_tests(value):
            return read_assertions(source, row.columns, row.where)
        tests = from_json(value)
        if not isinstance(tests, list) or not all(isinstance(test, dict) for test in tests):
            raise ConfigError(
                f"column {self._layout.answer!r} of {row.where} holds no tests. Write valid Python like assert f(1) == 2, or "
                'a list like [{"call": "f(1)", "result": "2"}] or [{"input": "1", "output": "2"}]'
            )
        return value

    def _best_grader(self) -> str:
        most = max(self._kinds[kind] for kind in ("number", "math", "text", "json"))
        kinds = Counter({kind: count for kind, count in self._kinds.items() if count * ODD_SHARE > most})
        if self._layout.has_assertions:
            return "python_tests"
        if self._is_choice:
            return "choice"
        if self._has_spans:
            return "f1"
        if kinds["json"] > kinds["math"] + kinds["number"]:
            return "json"
        if kinds["math"] and kinds["math"] + kinds["number"] > kinds["text"]:
            return "math"
        others = kinds["text"] + kinds["json"]
        return "exact" if others and others >= kinds["number"] else "number"

    def _notes(self, test_split: str) -> Iterator[str]:
        counts = self._result.counts
        if self._result.unused_columns:
            yield self._unused_note()
        yield from (guess.text for guess in self._guesses)
        if len(self._with_images) > 1:
            yield f"{self._with_images[False]:,} rows have no image, unlike the others; check that they need none"
        if counts["unanswerable"]:
            yield f"{counts['unanswerable']:,} questions have no answer in their passage, and are left out"
        if self._result.grader in ("exact", "json") and self._kinds["prose"]:
            yield (
                f"{self._kinds['prose']:,} references have more than {PROSE_WORDS} words, and no completion will match "
                "one word for word. End each with #### and its final answer, or take --param grader=f1 or --reward FILE"
            )
        if self._result.grader == "json" and not self._options.grader:
            yield (
                f"column {self._layout.answer!r} holds JSON, which is compared by value. If only a part of it is the answer: "
                f"--param {shlex.quote(f'answer={self._layout.answer}.KEY')}"
            )
        if counts["leaked"]:
            same = "are the same as" if self._options.has_reset else "have the prompt of"
            yield f"{counts['leaked']:,} training rows {same} a test row, and are left out"
        if self._games:
            yield (
                f"{len(self._games):,} rows are repeated {HELD_OUT_SHARE} times or more. They count as games whose tasks "
                "reset draws, so their copies are both trained and tested on"
            )
        if not test_split and counts[TEST] > max(MANY_TEST_ROWS, counts[TRAIN] / 3):
            yield "the test set is far more than a tenth, since rows with equal prompts stay together; name one with --test"
        if not (counts[TEST] and counts[TRAIN]) and not self._options.is_test_only:
            yield "there are too few rows to hold some out, so versions are evaluated on the training rows"
        elif len(self.missing_test_tasks()) > len(self._held_out):
            yield f"only {counts[TEST]:,} rows are held out, too few for a useful score; name a test set with --test"
        if test_split == TEST and VALIDATION in self._splits:
            yield "the validation split is not used; to evaluate on it, name it with --test"
        if (
            self._layout.choices
            and self._used.isdisjoint(map(folded, self._layout.choices))
            and not self._result.is_chat
        ):
            yield f"the template does not show the column {self._layout.choices[0]!r}, so check that the prompt has options"
        if self._lost_backslash:
            yield (
                f"{self._lost_backslash} has a control character where LaTeX seems meant: in JSON, double each "
                "backslash, as in \\\\frac"
            )
        if self._result.fallback:
            count = self._kinds["math"] + self._kinds["text"] + self._kinds["json"]
            yield f"the grader {self._result.fallback} judges the answers that are not numbers: {count:,}"

    def _unused_note(self) -> str:
        unused = self._result.unused_columns
        note = f"neither the prompt nor the reference uses these columns: {', '.join(unused)}"
        if self._options.has_reward and not self._layout.answer and not self._options.has_reset:
            return f"{note}. If one has the right label, --param answer=COLUMN gives a score for each label"
        # Without a reference, any column may be the answer. With one, a worked solution would give it away.
        hints = [
            name
            for name in (unused if self._layout.answer else ())
            if fields(f"{{{name}}}") and not may_be_solution(name) and self._tells[name] <= 0
        ]
        if not any(map(self._num_words.get, hints)) or self._layout.has_assertions:
            return note
        template = f"{{{max(hints, key=self._num_words.__getitem__)}}}"
        if any(lookup(self._first.columns, name) != _NO_PROMPT for name in fields(self._layout.template)):
            template += f"\n\n{self._layout.template}"
        assignment = shlex.quote(f"template={json.dumps(template, ensure_ascii=False)}")
        return f"{note}. If one belongs to the question and not to its solution, add it like this: --param {assignment}"


def _states(text: str, answer: str) -> bool:
    """Whether the answer is in the text as whole words."""
    words, wanted = (" ".join(re.findall(r"\w+", each.casefold())) for each in (text, answer))
    return f" {wanted} " in f" {words} "


def _text_of(messages: Sequence[Turn]) -> str:
    return "\n".join(message["content"] for message in messages if message["role"] != "system")


def _as_task(row: Row) -> str:
    return json.dumps(
        {name: value for name, value in row.columns.items() if name not in ("split", SPLIT)}, sort_keys=True
    )


def _digest(task: str) -> bytes:
    return blake2b(task.strip().encode(), digest_size=12).digest()


def _kind(reference: str) -> str:
    if not isinstance(from_json(reference), str) and ('"' in reference or reference.startswith("[[")):
        return "json"
    return "number" if is_number(reference) else "math" if _MATH.search(reference) else "text"


def _is_prose(reference: str) -> bool:
    return len(reference.split()) > PROSE_WORDS and _kind(reference) != "json"
