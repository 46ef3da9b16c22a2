"""Find the prompt and the replies among the columns of a row of demonstrations. Pure.

A row has the task's own columns and a reply, or one of the layouts of TRL, OpenAI, LLaMA-Factory, ms-swift and axolotl.
"""

import itertools
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from p2prl.data import images
from p2prl.data.chats import THOUGHT, Turn, from_json, read_tools, role_of
from p2prl.data.demonstration_turns import ROW, demonstration_of, first_reply, read_turns
from p2prl.data.demonstrations import Demonstration
from p2prl.data.guesses import Guesses
from p2prl.data.layout import ANSWERS, PROMPTS, SYSTEMS, Layout, first_column, recognise, unnested, with_derived
from p2prl.data.prompt_template import MISSING, as_text, fields, is_chat, is_empty, lookup, options_of, render
from p2prl.data.tables import folded
from p2prl.errors import ConfigError
from p2prl.models.images.marks import images_of

# Column names, in order of preference. A worked solution comes before a bare answer.
REPLIES = ("completion", "response", "output", "chosen", "preferred_output")
SOLUTIONS = ("solution", "generated_solution")
CHATS = ("messages", "conversations", "conversation", "chosen_messages", "chosen")
THOUGHTS = (THOUGHT, "reasoning", "thinking", "thought", "rationale", "chain_of_thought", "cot", "complex_cot")
LABELS = ("kto_tag", "label")
_MEDIA = {"images": "<image>", "videos": "<video>", "audios": "<audio>"}  # columns, and their marks in a message
_BOOKKEEPING = ("id", "split", "reward", "weight")


@dataclass(frozen=True)
class TaskColumns:
    """How the recipe's task reads its own rows."""

    template: str = ""
    answer: str = ""  # the column that its founder has named as the answer
    grader: str = ""  # It is "" where reward functions score.
    has_turns: bool = False  # Later messages of the user come from an environment, and lack the template.

    @cached_property
    def reply_columns(self) -> list[str]:
        shown = Layout(self.template).shown
        return [name for name in (*REPLIES, *SOLUTIONS, self.answer, *ANSWERS) if name and folded(name) not in shown]


def rows_within(columns: dict[str, Any], task: TaskColumns) -> list[dict[str, Any]]:
    """Return the row itself, or the rows that are nested in it, such as the questions of SQuAD's articles."""
    is_whole = first_column(columns, (*CHATS, *task.reply_columns))
    return ([] if is_whole else unnested(columns, task.template)) or [columns]


class DemonstrationRow:
    """One row. After `read`, its `remarks` say what was changed or not kept, in words that follow "3 rows"."""

    def __init__(self, columns: Mapping[str, Any], task: TaskColumns) -> None:
        self._columns = _flattened(columns)
        self._task = task
        self._used = {*_BOOKKEEPING}
        self._tools: list[Turn] = []
        self.remarks: list[str] = []
        self.chat_column, self._chat = self._find_chat(CHATS)
        self.reply_column = self._find_replies()  # It is "" for a whole chat.
        self.thought_column = ""

    @property
    def unused_columns(self) -> list[str]:
        """The columns with a value that neither the demonstration nor, as its reference, the task takes."""
        bare = (name for name in ANSWERS if name not in (*REPLIES, *SOLUTIONS, *LABELS))
        reference = self._task.answer or first_column(self._columns, bare)
        used = {folded(name).partition(".")[0] for name in (*self._used, reference)}
        return [name for name, value in self._columns.items() if folded(name) not in used and not is_empty(value)]

    def rejection(self, *, reads_label: bool = True) -> str:
        """Why the row's own columns say that it must not be imitated, in words that follow "3 rows"; or ""."""
        if reads_label and self.is_marked_bad:
            return "are marked as bad by their label. If that is a class, rename its column"
        for name in ("weight", "reward"):
            if (value := self._number(name)) is not None and value <= 0:
                return f"have a {name} of 0 or less. If that column means something else, rename it"
        return ""

    def _number(self, name: str) -> float | None:
        """A column that the task shows or asks for says nothing about the row's worth."""
        if name in (*Layout(self._task.template).shown, folded(self._task.answer), folded(self.reply_column)):
            return None
        value = lookup(self._columns, name)
        try:
            return float({"false": "0", "true": "1"}.get(text := str(value).strip().lower(), text))
        except ValueError:
            return None

    @property
    def is_marked_bad(self) -> bool:
        """Whether a label rejects the reply, as in unpaired preferences. One that the reply states is the task's answer."""
        name = first_column(self._columns, LABELS)
        label = as_text(lookup(self._columns, name)).strip().lower() if name else ""
        if label not in ("false", "0") or name == self.reply_column:
            return False
        reply = lookup(self._columns, self.reply_column) if self.reply_column else self._chat
        if messages := _as_replies(reply):
            reply = messages[-1].get("content", messages[-1].get("value")) if role_of(messages[-1]) else ""
        if as_text(reply).strip(" .\n").lower() == label:
            return False
        return label == "false" or name == "kto_tag" or self.reply_column.lower() in ("completion", "")

    def read(self) -> Demonstration:
        """Raises ConfigError."""
        if "tools" not in fields(self._task.template):
            name = first_column(self._columns, ("tools", "functions"))
            if (tools := read_tools(lookup(self._columns, name))) is not None:
                self._tools = tools
                self._used.add(name)
        if label := first_column(self._columns, LABELS):
            self._used.update([label] if as_text(lookup(self._columns, label)).lower() in ("true", "1") else [])
        prompt, completion = self._prompt_and_reply() if self.reply_column else self._whole_chat()
        chat = images.with_images([*prompt, *completion], self._columns, ROW)
        prompt, completion = chat[: len(prompt)], chat[len(prompt) :]
        self._used.update(images.COLUMNS if images_of(chat) else ())
        self._check_media(chat)
        self._add_thought(completion)
        system = self._take(SYSTEMS) if prompt[0]["role"] != "system" else None
        if not is_empty(system):
            prompt.insert(0, {"role": "system", "content": as_text(system)})
        if self._tools and prompt[0]["role"] == "system" and "<tools>" in prompt[0]["content"]:
            self.remarks.append("list tools in their system message and in a column, so the model may see them twice")
        if self._number("weight") not in (None, 1):
            self.remarks.append("have another weight than 0 or 1, and are trained like any other")
        return demonstration_of(prompt, completion, self._tools, self.remarks)

    def read_reply(self, name: str, prompt: list[Turn], tools: list[Turn]) -> Demonstration:
        """Take the reply from the column `name`, for a prompt that the task has made of this row. Raises ConfigError."""
        self._tools = tools
        return demonstration_of(prompt, self._reply(name, prompt), tools, self.remarks)

    def _take(self, names: Iterable[str]) -> Any:
        self._used.add(name := first_column(self._columns, names))
        return lookup(self._columns, name)

    def _find_chat(self, names: Iterable[str]) -> tuple[str, list[Any]]:
        for name in filter(None, (first_column(self._columns, [each]) for each in names)):
            value = _from_pairs(from_json(lookup(self._columns, name)))
            if is_chat(value) and (any(map(role_of, value)) or name in CHATS[:-1]):
                return name, value
        return "", []

    def _find_replies(self) -> str:
        roles = [role_of(message) for message in self._chat]
        is_only_reply = self.chat_column == "chosen" and roles[0] == "assistant"
        if roles[-1:] == ["assistant"] and not is_only_reply:
            return ""
        names = self._task.reply_columns
        if roles[-1:] == ["tool"] and not is_only_reply:  # It is a whole chat, unless a column has the next turn.
            names = [name for name in names if name in REPLIES and name != self.chat_column]
        # A table has the columns of all its layouts. An empty solution does not make the bare answer a reply, though.
        present = [name for each in names if (name := first_column(self._columns, [each]))]
        filled = (name for name in present if name in REPLIES and lookup(self._columns, name) is not None)
        return next(filled, present[0] if present else "")

    def _whole_chat(self) -> tuple[list[Turn], list[Turn]]:
        if not self._chat:
            self.chat_column, self._chat = self._find_chat(PROMPTS)
        self._used.add(self.chat_column)
        chat = read_turns(self._chat, self._tools, self.remarks)
        if (first := first_reply(chat)) == len(chat):
            raise ConfigError(
                f"{ROW} has the columns {', '.join(self._columns)}, and no reply in any. Call the column of replies "
                "completion, name it with --param answer=COLUMN, or give a chat in the column messages"
            )
        return self._worded(chat[:first]), self._worded_later(chat[first:])

    def _prompt_and_reply(self) -> tuple[list[Turn], list[Turn]]:
        bare, prompt = self._prompt()
        completion = self._worded_later(self._reply(self.reply_column, [*bare, *prompt]))
        history = _from_pairs(from_json(lookup(self._columns, "history")))
        if "history" in self._used or not (is_chat(history) and all(map(role_of, history))):
            return prompt, completion
        self._used.add("history")  # LLaMA-Factory and ms-swift train its replies too.
        earlier = read_turns(history, self._tools, self.remarks)
        first = first_reply(earlier)
        return self._worded(earlier[:first]), [*self._worded_later(earlier[first:]), *prompt, *completion]

    def _reply(self, name: str, prompt: list[Turn]) -> list[Turn]:
        self._used.add(name)
        value = lookup(self._columns, name)
        if messages := _as_replies(value):  # The cell may repeat the prompt.
            turns = read_turns(messages, self._tools, self.remarks)
            return turns if turns[0]["role"] == "assistant" else list(itertools.dropwhile(prompt.__contains__, turns))
        if value in ([], {}):
            self.remarks.append(f"have the reply {as_text(value)}, which is trained as it is")
        elif is_empty(value):
            raise ConfigError(f"column {name!r} of {ROW} is empty; fill it or remove the row")
        elif self._lists_references(name) and (references := options_of(value)):
            value = references[0]
            if len(set(references)) > 1:
                self.remarks.append(
                    f"list several right answers in {name!r}, of which the first is trained. To train the whole list, "
                    "call the column completion"
                )
        return [{"role": "assistant", "content": as_text(value)}]

    def _lists_references(self, name: str) -> bool:
        """Whether each item of a list in this column is right by itself."""
        grader = self._task.grader
        return grader != "json" and name not in REPLIES and (name == "answers" or bool(grader))

    def _add_thought(self, completion: list[Turn]) -> None:
        """The column `completion` is the whole reply, so it takes a thought only under TRL's name."""
        last = completion[-1] if completion else {"role": ""}
        if last["role"] != "assistant" or THOUGHT in last or "</think>" in last["content"]:
            return
        names = THOUGHTS[:1] if self.reply_column == "completion" else THOUGHTS
        name = first_column(self._columns, (each for each in names if each not in self._used))
        if isinstance(thought := lookup(self._columns, name), str) and thought.strip():
            last[THOUGHT] = thought
            self.thought_column = name
            self._used.add(name)

    def _check_media(self, chat: list[Turn]) -> None:
        for name, mark in _MEDIA.items():
            if not is_empty(self._columns.get(name)) and any(mark in turn["content"] for turn in chat):
                raise ConfigError(f"{ROW} refers to {name}, which the model would never see; remove it")

    def _prompt(self) -> tuple[list[Turn], list[Turn]]:
        """Return the prompt as the row has it, and as workers would see it."""
        template = self._task.template
        columns = {key: value for key, value in self._columns.items() if key != self.reply_column}
        name, messages = self._find_chat([first_column(columns, (*PROMPTS, *CHATS))])
        if messages:
            self._used.add(name)
            chat = read_turns(messages, self._tools, self.remarks)
            return chat, self._worded(chat)
        if template:
            layout = recognise(columns, ROW, Guesses(), template, has_reward=True)
            derived = with_derived(layout, columns)
            lacking = [name for name in fields(layout.template) if lookup(derived, name) in (MISSING, "")]
            if not lacking:
                self._used |= layout.shown
                return [], list(render(layout.template, derived, ROW))
            if len(lacking) < len(set(fields(layout.template))):
                raise ConfigError(f"{ROW} has no {' and no '.join(lacking)}, which the task's prompts have; add that")
        if not first_column(columns, PROMPTS):
            wanted = " and ".join(fields(template)) or "prompt"
            raise ConfigError(f"{ROW} has no prompt in its columns {', '.join(columns)}; give it {wanted}")
        layout = recognise(columns, ROW, Guesses(), has_reward=True)
        self._used |= layout.shown
        chat: list[Turn] = list(render(layout.template, with_derived(layout, columns), ROW))
        return chat, self._worded(chat)

    def _worded(self, prompt: list[Turn]) -> list[Turn]:
        return [*prompt[:-1], _in_template(prompt[-1], self._task.template)]

    def _worded_later(self, turns: list[Turn]) -> list[Turn]:
        return turns if self._task.has_turns else [_in_template(turn, self._task.template) for turn in turns]


def _flattened(columns: Mapping[str, Any]) -> dict[str, Any]:
    """OpenAI's preferences have their chat within `input`, and axolotl's `segments` are a prompt and its completion."""
    flat = dict(columns)
    if isinstance(inner := flat.get("input"), dict) and "messages" in inner:
        flat |= flat.pop("input")
    segments = flat.get("segments")
    if isinstance(segments, list) and all(isinstance(each, dict) and "text" in each for each in segments):
        runs = itertools.groupby(segments, lambda each: bool(each.get("label")))
        texts = [(is_trained, "".join(as_text(each["text"]) for each in run)) for is_trained, run in runs]
        if [is_trained for is_trained, _ in texts] == [False, True]:
            del flat["segments"]
            flat = {"prompt": texts[0][1], "completion": texts[1][1], **flat}
    return flat


def _from_pairs(value: Any) -> Any:
    """Return the messages of exchanges like ["Hi", "Hello"] or {"human": "Hi", "assistant": "Hello"}."""
    if not isinstance(value, list):
        return value
    messages = []
    for pair in value:
        if isinstance(pair, list) and len(pair) == 2:
            pair = dict(zip(("user", "assistant"), pair, strict=True))
        turns = [{"role": key, "content": text} for key, text in pair.items()] if isinstance(pair, dict) else []
        if not {"user", "assistant"} <= set(map(role_of, turns)):
            return value
        turns = [turn for turn in turns if not is_empty(turn["content"]) or role_of(turn) != "system"]
        messages += sorted(turns, key=lambda turn: (role_of(turn) == "assistant", role_of(turn) != "system"))
    return messages


def _as_replies(cell: Any) -> list[Any]:
    """Return the messages in a cell of replies; none if it holds a text or other JSON, whatever its keys are."""
    value = from_json(cell)
    items = value if isinstance(value, list) else [value]
    roles = [role_of(item) for item in items]
    return items if "assistant" in roles or (isinstance(cell, list) and all(roles)) else []


def _in_template(turn: Turn, template: str) -> Turn:
    """Put the task's own words around a bare question, as workers will see them."""
    names = fields(template)
    if len(names) != 1 or turn["role"] != "user":
        return turn
    before, after = re.split(re.escape(f"{{{names[0]}}}"), template, maxsplit=1)
    text = turn["content"]
    if text.startswith(before) and text.endswith(after):
        return turn
    pattern = rf"\s*{re.escape(before.strip())}(.*){re.escape(after.strip())}\s*"
    if worded := re.fullmatch(pattern, text, re.DOTALL | re.IGNORECASE):
        text = worded[1].strip()
    return {"role": "user", "content": before + text + after}
