"""Recognise which columns of a data set hold the prompt and the reference answer. Pure.

It knows the layouts of GSM8K, MATH, MMLU, ARC, Alpaca, SQuAD, TRL and verl. Only `recipe new` and `env` use it: a swarm
reads the result, so these rules may improve from release to release.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Any

from p2prl.environments.data.prompt_template import (
    MISSING,
    as_text,
    fields,
    is_chat,
    is_empty,
    lookup,
    messages_of,
    options_of,
)
from p2prl.environments.graders.extract import extract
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
_ANSWER_PARTS = ("ground_truth", "aliases", "text", "value")  # of an answer that is an object
_FINAL_LINE = re.compile(r"(?:^|\s)####[ \t]*([^\n]+?)\s*\Z")


@dataclass(frozen=True)
class Layout:
    """`answer` is "" for data without reference answers. `choices` names a list of options, or their columns."""

    template: str
    answer: str = ""  # the column of reference answers
    choices: tuple[str, ...] = ()
    system: str = ""


def known_columns(template: str, answer: str) -> set[str]:
    """Return the names by which a table's header is recognised."""
    return {name.lower() for name in (*PROMPTS, *ANSWERS, *CHOICES, *fields(template), answer) if name}


def recognise(columns: Mapping[str, Any], where: str, template: str = "", answer: str = "") -> Layout:
    """Return the layout of a data set's first row. `template` and `answer` are the user's choices, if any.

    `where` names the row in error messages.
    """
    prompt = _first(columns, PROMPTS)
    choices = _choices(columns)
    if not template and not prompt:
        raise ConfigError(
            f"{where} has the columns {', '.join(columns)}, and none is known as the prompt. Name it, like "
            f"--param 'template={{{next(iter(columns))}}}'"
        )
    if template and not fields(template):
        raise ConfigError(f"the template names no column in braces; the columns are {', '.join(columns)}")
    if answer and lookup(columns, answer) is MISSING:
        raise ConfigError(
            f"{where} has no column {answer!r}; it has {', '.join(columns)}. Correct the parameter answer"
        )
    template = template or _template(columns, prompt, choices)
    used = {name.lower() for name in fields(template)}
    chats = [name for name in fields(template) if _ends_with_reply(lookup(columns, name))]
    answer = answer or _first(columns, (name for name in ANSWERS if name not in used)) or next(iter(chats), "")
    return Layout(template=template, answer=answer, choices=choices, system=_first(columns, SYSTEMS))


def _first(columns: Mapping[str, Any], names: Iterable[str]) -> str:
    return next((name for name in names if lookup(columns, name) is not MISSING), "")


def _ends_with_reply(value: Any) -> bool:
    return is_chat(value) and messages_of(value, "the first row")[-1]["role"] == "assistant"


def _choices(columns: Mapping[str, Any]) -> tuple[str, ...]:
    if (name := _first(columns, CHOICES)) and options_of(lookup(columns, name)):
        return (name,)
    for prefix in ("", "option_", "choice_", "option "):
        names = [prefix + letter for letter in "abcdefghij"]
        count = next((index for index, name in enumerate(names) if lookup(columns, name) is MISSING), len(names))
        if count >= 3:  # a and b alone are likelier operands
            return tuple(names[:count])
    return ()


def _template(columns: Mapping[str, Any], prompt: str, choices: tuple[str, ...]) -> str:
    template = f"{{{prompt}}}"
    if is_chat(lookup(columns, prompt)):
        return template
    if prompt in ("question", "query") and (context := _first(columns, CONTEXTS)):
        template = f"{{{context}}}\n\n{template}"
    if prompt == "instruction" and lookup(columns, "input") is not MISSING:
        template = "{instruction_with_input}"
    if len(choices) == 1:
        return f"{template}\n{{{choices[0]}}}"
    return template + "".join(f"\n{letter}. {{{name}}}" for letter, name in zip(ascii_uppercase, choices, strict=False))


def with_derived(layout: Layout, columns: dict[str, Any]) -> dict[str, Any]:
    """Add the column that joins Alpaca's instruction and its optional input."""
    if "instruction_with_input" not in fields(layout.template) or "instruction_with_input" in columns:
        return columns
    parts = [lookup(columns, name) for name in ("instruction", "input")]
    return columns | {"instruction_with_input": "\n\n".join(as_text(part) for part in parts if not is_empty(part))}


def worked_answer(layout: Layout, columns: Mapping[str, Any], where: str) -> list[Any]:
    """Return the accepted answers as the row has them, with any working; [] if it has none."""
    value = lookup(columns, layout.answer) if layout.answer else None
    if isinstance(value, list) and is_chat(value):
        last = messages_of(value, where)[-1]
        value = last["content"] if last["role"] == "assistant" else None
    if isinstance(value, dict) and value:
        part = _first(value, _ANSWER_PARTS)
        if not part:
            raise ConfigError(
                f"column {layout.answer!r} of {where} is an object with {', '.join(value)}; name one of them, like "
                f"--param answer={layout.answer}.{next(iter(value))}"
            )
        value = lookup(value, part)
    return [answer for answer in (value if isinstance(value, list) else [value]) if not is_empty(answer)]


def references(layout: Layout, columns: Mapping[str, Any], where: str, is_choice: bool) -> list[str]:
    """Return the final answers that count as right: "72" of "... #### 72", "B" for the second option."""
    answers = worked_answer(layout, columns, where)
    if any(isinstance(answer, list | dict) for answer in answers):
        raise ConfigError(f"column {layout.answer!r} of {where} holds nested lists or objects; write answers as text")
    if is_choice:
        return [_letter(answer, layout, columns, where) for answer in answers]
    return [_final(as_text(answer).strip()) for answer in answers]


def _final(text: str) -> str:
    if marked := _FINAL_LINE.search(text):
        return marked[1]
    return extract("boxed", text) or text


def _letter(answer: Any, layout: Layout, columns: Mapping[str, Any], where: str) -> str:
    """Return the letter of the right option, from a reference that is its label, letter, text or index."""
    values = [lookup(columns, name) for name in layout.choices]
    options = (options_of(values[0]) or []) if len(values) == 1 else list(map(as_text, values))
    letters = list(ascii_uppercase[: len(options) or len(ascii_uppercase)])
    labels = values[0].get("label") if len(values) == 1 and isinstance(values[0], dict) else None
    text = as_text(answer).strip()
    if isinstance(labels, list) and text in labels[: len(letters)]:
        return letters[labels.index(text)]
    if text.strip("().").upper() in letters:
        return text.strip("().").upper()
    if isinstance(answer, str) and text in options:
        return letters[options.index(text)]
    if text.isdecimal() and int(text) < len(letters):
        return letters[int(text)]
    raise ConfigError(
        f"column {layout.answer!r} of {where} has {text[:50]!r}, which is none of the options: write a letter from A to "
        f"{letters[-1]}, or a place counted from 0"
    )
