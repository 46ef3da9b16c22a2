"""Recognise which columns of a data set hold the prompt and the reference answer. Pure.

It knows the layouts of GSM8K, MATH, MMLU, ARC, Alpaca, SQuAD, HumanEval, MBPP, TRL and verl. Only `recipe new` and `env`
use it: a swarm reads the result, so these rules may improve from release to release.
"""

import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Any

from p2prl.data.assertions import BEFORE_TESTS, ENTRY_POINT, first_assertion, source_of_tests
from p2prl.data.chats import read_chat
from p2prl.data.guesses import Guesses
from p2prl.data.numbers import is_number
from p2prl.data.prompt_template import (
    MISSING,
    as_text,
    fields,
    is_chat,
    is_empty,
    lookup,
    options_of,
)
from p2prl.data.tables import folded
from p2prl.errors import ConfigError

# Column names, in order of preference.
PROMPTS = ("prompt", "messages", "conversations", "question", "problem", "instruction", "query", "input", "text")
ANSWERS = (
    *("reward_model.ground_truth", "ground_truth", "answerkey", "final_answer", "answer", "answers", "expected_answer"),
    *("correct_answer", "reference", "target", "label", "solution", "output", "response", "completion"),
)
CHOICES = ("choices", "options")
CONTEXTS = ("context", "passage")
SYSTEMS = ("system", "system_prompt")
_NESTED_PROMPTS = ("prompt", "messages", "question", "problem", "instruction", "query")
# Columns that the conversion adds, so that a plain template gives the prompt.
_JOINED = re.compile(r"instruction_with_(input|context|passage)")  # an instruction and its optional second part
_AS_TEXT = "_as_text"  # after a column's name: a list or object as JSON, or options without their own letters
_FIRST_TEST = "first_test"
_OWN_LETTER = re.compile(r"\s*\(?([A-Za-z])\s?[.):]\s*(?=\S)")
_SOLUTION = re.compile(
    "|".join(ANSWERS)
    + "|rational|explan|explain|reason|justif|think|thought|deriv|proof|working|worked|formula|equation|sql|program"
    "|analysis|correct|gold|chosen|reject|generation|scratch|feedback|hint|(?<![a-z])(cot|steps?|exp|trace)(?![a-z])"
)


@dataclass(frozen=True)
class Layout:
    """`answer` is "" for data without reference answers. `choices` names a list of options, or their columns."""

    template: str
    answer: str = ""  # the column of reference answers
    choices: tuple[str, ...] = ()
    system: str = ""
    has_assertions: bool = False  # the answers are tests, written in Python

    def begins_answer(self, column: str) -> bool:
        """Whether an assistant's message at the end of this column is a begun answer, and not the reference."""
        return column.lower() == "prompt" and self.answer.lower() != "prompt"

    @property
    def shown(self) -> set[str]:
        """The `folded` names of the columns that the template takes."""
        names = {name.removesuffix(_AS_TEXT) for name in fields(self.template)}
        names |= {part for name in names if (joined := _JOINED.fullmatch(name)) for part in ("instruction", joined[1])}
        return set(map(folded, names))

    @property
    def used(self) -> set[str]:
        for_tests = (ENTRY_POINT, *BEFORE_TESTS) if self.has_assertions else ()
        return self.shown | set(map(folded, (self.answer, self.system, *for_tests)))


def known_columns(template: str, answer: str) -> set[str]:
    """Return the names by which a table's header is recognised."""
    return {folded(name) for name in (*PROMPTS, *ANSWERS, *CHOICES, *fields(template), answer) if name}


def may_be_solution(column: str) -> bool:
    """Whether a column's name suggests that it would give the answer away in a prompt."""
    return _SOLUTION.search(column.lower()) is not None


def unnested(columns: dict[str, Any], template: str) -> list[dict[str, Any]]:
    """Return the rows inside a row without a prompt, such as the questions of SQuAD's articles, with its columns added."""
    if not columns.keys().isdisjoint(_NESTED_PROMPTS):
        return []
    has_fields = bool(template) and all(
        lookup(columns, name.removesuffix(_AS_TEXT)) is not MISSING for name in fields(template)
    )
    if has_fields or first_column(columns, _NESTED_PROMPTS if template else PROMPTS):
        return []
    for key, value in columns.items():
        outer = {name: cell for name, cell in columns.items() if name != key}
        items = [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict)]
        found = [
            row for item in items for row in ([item] if first_column(item, _NESTED_PROMPTS) else unnested(item, ""))
        ]
        if found:
            return [outer | row for row in found]
    return []


def recognise(
    columns: Mapping[str, Any],
    where: str,
    guesses: Guesses,
    template: str = "",
    answer: str = "",
    grader: str = "",
    has_reward: bool = False,
    has_reset: bool = False,
) -> Layout:
    """Return the layout of a data set's first row, which `where` names. The other arguments are the user's choices."""
    prompt = first_column(columns, PROMPTS)
    if not template and not prompt:
        texts = [name for name in columns if isinstance(columns[name], str) and folded(name) != folded(answer)]
        texts = [name for name in texts if not may_be_solution(name)]
        is_known = len(texts) == 1 or answer or first_column(columns, ANSWERS)  # Otherwise any may be the answer.
        longest = max(texts if is_known else (), key=lambda name: len(columns[name]), default="COLUMN")
        assignment = shlex.quote(f"template={{{longest}}}")
        raise ConfigError(
            f"{where} has the columns {', '.join(columns)}, and none is known as the prompt. Name it, like "
            f"--param {assignment}. If those are a table's values, add a first row that names its columns"
        )
    if template and not fields(template):
        raise ConfigError(f"the template names no column in braces; the columns are {', '.join(columns)}")
    if answer and lookup(columns, answer) is MISSING:
        raise ConfigError(
            f"{where} has no column {answer!r}; it has {', '.join(columns)}. Correct the parameter answer"
        )
    choices = _choices(columns)
    if choices[:1] and folded(choices[0]) == "a" and grader != "choice":
        if has_reset and not (answer or first_column(columns, ANSWERS) or _lettered_answer(columns, choices, guesses)):
            choices = ()  # arguments of `reset`, which may be the game's secret
        else:
            question = template or as_text(lookup(columns, prompt))
            choices = _unless_operands(columns, choices, question, answer, grader, guesses, has_reward=has_reward)
    is_own_template = bool(template)
    template = template or _template(columns, prompt, choices)
    may_run_tests = grader in ("", "python_tests") and not has_reward
    named = _named_answer(columns, template, where, has_reward)
    if not answer and may_run_tests and (grader or not named):
        others = (name for name in columns if folded(name) not in Layout(template).shown)
        found = [name for name in others if source_of_tests(columns[name])]
        answer = next((name for name in found if "test" in name.lower()), next(iter(found), ""))
    answer = answer or named or _lettered_answer(columns, choices, guesses)
    has_assertions = (
        may_run_tests and (bool(grader) or answer != named) and bool(source_of_tests(lookup(columns, answer)))
    )
    if has_assertions and not is_own_template and is_empty(lookup(columns, ENTRY_POINT)):
        template += f"\nYour code must pass tests like this one:\n{{{_FIRST_TEST}}}"  # it names the function
    for name in fields(template) if is_own_template else ():
        value = lookup(columns, name)
        if not isinstance(value, list | dict) or is_chat(value) or name.lower() in choices:
            continue
        if not choices and options_of(value) and (grader == "choice" or _names_option(lookup(columns, answer), value)):
            choices = (name,)
            text = f"column {name!r} is shown as lettered options. For a plain list, write {{{name}{_AS_TEXT}}}"
        else:
            template = template.replace(f"{{{name}}}", f"{{{name}{_AS_TEXT}}}")
            text = f"column {name!r} is shown as JSON. If it holds options to choose from: --param grader=choice"
        guesses.add("list_style", text, name)
    if len(choices) == 1 and (options := options_of(lookup(columns, choices[0]))) and options != _unlettered(options):
        template = template.replace(f"{{{choices[0]}}}", f"{{{choices[0]}{_AS_TEXT}}}")
    system = first_column(columns, SYSTEMS)
    return Layout(template=template, answer=answer, choices=choices, system=system, has_assertions=has_assertions)


def first_column(columns: Mapping[str, Any], names: Iterable[str]) -> str:
    """Return the first of the names that the row has, spelled so that `lookup` finds it."""
    spellings = {folded(name): name for name in columns}
    found = (name if lookup(columns, name) is not MISSING else spellings.get(folded(name)) for name in names)
    return next(filter(None, found), "")


def _named_answer(columns: Mapping[str, Any], template: str, where: str, has_reward: bool) -> str:
    used = {name.lower() for name in fields(template)}
    chats = (
        name for name in fields(template) if is_chat(lookup(columns, name)) and not (has_reward and name == "prompt")
    )
    replies = [name for name in chats if read_chat(lookup(columns, name), where)[-1]["role"] == "assistant"]
    return first_column(columns, (name for name in ANSWERS if name not in used)) or next(iter(replies), "")


def _lettered_answer(columns: Mapping[str, Any], choices: tuple[str, ...], guesses: Guesses) -> str:
    """Return the only column of a multiple-choice row that holds a letter."""
    names = [name for name, value in columns.items() if re.fullmatch(r"\(?[A-Ja-j]\)?", as_text(value))]
    if not choices or len(names) != 1 or names[0].lower() in choices:
        return ""
    guesses.add(
        "answer", f"column {names[0]!r} holds a letter, so it is the answer. For another: --param answer=COLUMN"
    )
    return names[0]


def _names_option(answer: Any, value: Any) -> bool:
    """Whether a list looks like options: the answer is a letter, or the place of one of several phrases."""
    options = options_of(value) or []
    text = "" if answer is MISSING else as_text(answer).strip()
    is_place = text in map(str, range(len(options) + 1)) and all(" " in option for option in options)
    return is_place or (text in list(ascii_uppercase[: len(options)]) and text not in options)


def _choices(columns: Mapping[str, Any]) -> tuple[str, ...]:
    if (name := first_column(columns, CHOICES)) and options_of(lookup(columns, name)):
        return (name,)
    for prefix in ("", "option_", "choice_"):
        for marks in ("abcdefghij", "123456789") if prefix else ("abcdefghij",):
            names = [*(first_column(columns, [prefix + mark]) for mark in marks), ""]
            if names.index("") >= (2 if prefix else 3):  # a and b alone are likelier operands
                return tuple(names[: names.index("")])
    return ()


def _unless_operands(
    columns: Mapping[str, Any],
    names: tuple[str, ...],
    question: str,
    answer: str,
    grader: str,
    guesses: Guesses,
    *,
    has_reward: bool,
) -> tuple[str, ...]:
    """Return the columns a, b, c, ... if they are options. Numbers in them may also be what the question computes with."""
    cells = [as_text(lookup(columns, name)) for name in names]
    answer = answer or first_column(columns, ANSWERS)
    right = as_text(lookup(columns, answer)) if answer else ""
    if not all(map(is_number, cells)) or not is_number(right):
        return names
    numbers = re.findall(r"[0-9]+(?:\.[0-9]+)?", question)
    are_asked = all(cell.lstrip("-") in numbers for cell in cells)
    listed = ", ".join(names)
    if are_asked or grader or right not in (*cells, *map(str, range(len(cells) + 1))):
        remedy = "show them with --param template=..." if has_reward else "--param grader=choice"
        guesses.add("operands", f"the numbers in the columns {listed} are not options. If they are: {remedy}")
        return ()
    text = f"the numbers in the columns {listed} are options to choose from"
    remedy = "leave them out with --param template=..." if has_reward else "--param grader=number"
    guesses.add("operands", f"{text}. If they are not: {remedy}")
    return names


def _template(columns: Mapping[str, Any], prompt: str, choices: tuple[str, ...]) -> str:
    template = f"{{{prompt}}}"
    if is_chat(lookup(columns, prompt)):
        return template
    options = options_in(Layout(template, choices=choices), columns)
    if prompt == "prompt" and all(option in str(lookup(columns, prompt)) for option in options):
        return template  # a script has written them into it
    if prompt in ("question", "query") and (context := first_column(columns, CONTEXTS)):
        template = f"{{{context}}}\n\n{template}"
    if prompt == "instruction" and (second := first_column(columns, ("input", *CONTEXTS))):
        template = f"{{instruction_with_{second}}}"
    if len(choices) == 1:
        return f"{template}\n{{{choices[0]}}}"
    return template + "".join(f"\n{letter}. {{{name}}}" for letter, name in zip(ascii_uppercase, choices, strict=False))


def options_in(layout: Layout, columns: Mapping[str, Any]) -> list[str]:
    values = [lookup(columns, name) for name in layout.choices]
    if len(values) == 1:
        return _unlettered(options_of(values[0]) or [])
    return [as_text(value) for value in values if value is not MISSING]


def _unlettered(options: list[str]) -> list[str]:
    """Remove letters that the options bring along, as in "A)21"."""
    marks = [mark for option in options if (mark := _OWN_LETTER.match(option))]
    if "".join(mark[1] for mark in marks).upper() != ascii_uppercase[: len(options)] or len(marks) < len(options):
        return options
    return [mark.string[mark.end() :] for mark in marks]


def with_derived(layout: Layout, columns: dict[str, Any]) -> dict[str, Any]:
    """Add the columns that the template names and that follow from others."""
    derived: dict[str, Any] = {}
    for name in fields(layout.template):
        source = name.removesuffix(_AS_TEXT)
        if joined := _JOINED.fullmatch(name):
            parts = [lookup(columns, part) for part in ("instruction", joined[1])]
            derived[name] = "\n\n".join(as_text(part) for part in parts if not is_empty(part))
        elif name == _FIRST_TEST:
            derived[name] = first_assertion(lookup(columns, layout.answer))
        elif source != name and (value := lookup(columns, source)) is not MISSING:
            options = options_in(layout, columns) if source in layout.choices else None
            derived[name] = options or (None if value is None else as_text(value))
    return derived | columns
