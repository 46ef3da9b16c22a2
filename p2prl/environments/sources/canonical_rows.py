"""A data set as an environment: chats and lists of references from the canonical file that `recipe new` writes."""

import json
from functools import lru_cache
from typing import Any

from p2prl.data.canonical import CHAT, OWN_COLUMNS, REFERENCE, SYSTEM, TOOLS, WITHHELD, CanonicalFile
from p2prl.data.extract import MISSING, extract, wrap
from p2prl.data.guesses import Guess
from p2prl.data.images import with_images
from p2prl.data.prompt_template import Message, render, transcript
from p2prl.environments.graders.text import UNFINISHED, Grader, after_reasoning
from p2prl.environments.protocol import package_version
from p2prl.models.chat.tool_messages import with_calls_as_text


def row_messages(row: dict[str, Any], where: str, template: str) -> list[Message]:
    """Return the prompt of a canonical row."""
    messages: list[Any] = json.loads(row[CHAT]) if CHAT in row else render(template, row, where)
    messages = with_images(messages, row, where)
    if TOOLS in row:  # see `models.tool_messages`
        messages[-1]["tools"] = json.loads(row[TOOLS])
    if SYSTEM in row and messages[0]["role"] != "system":
        return [{"role": "system", "content": str(row[SYSTEM])}, *messages]
    return messages


def row_columns(row: dict[str, Any]) -> dict[str, Any]:
    """Return a canonical row as the process of a founder's code gets it."""
    reference = {"reference": row[REFERENCE][0]} if row.get(REFERENCE) else {}
    hidden = {*OWN_COLUMNS, CHAT, TOOLS} - {WITHHELD}
    return reference | {name: value for name, value in row.items() if name not in hidden}


class CanonicalRows:
    """Implements `Environment`, `Answered`, `ChatEnvironment` and `TabularEnvironment` of `protocol`."""

    skips_thoughts = True

    def __init__(
        self, name: str, file: CanonicalFile, template: str, grader: Grader, rule: str, data_hash: str
    ) -> None:
        self.name = name
        self.version = package_version(grader.package)
        self.data_hash = data_hash
        self.num_prompts: int | None = len(file.split.training)
        self.num_held_out = len(file.split.evaluation)
        # The next three are set if the data was converted while loading.
        self.notes: list[str] = []
        self.unused_columns: tuple[str, ...] = ()
        self.guesses: tuple[Guess, ...] = ()
        self.params_in_force: dict[str, Any] = {}
        self._file = file
        self._template = template
        self._grader = grader
        self._rule = rule  # how to extract the final answer, such as "boxed"
        self._golds = lru_cache(maxsize=256)(self._read_golds)  # the completions of a group share them

    def messages(self, index: int) -> list[Message]:
        return row_messages(*self._file.row(index), self._template)

    def prompt(self, index: int) -> str:
        messages: list[Any] = self.messages(index)
        offered = "".join(
            f"offered tool: {json.dumps(tool['function'], ensure_ascii=False)}\n"
            for tool in messages[-1].get("tools", ())
        )
        return offered + transcript([with_calls_as_text(message) for message in messages])

    def columns(self, index: int) -> dict[str, Any]:
        return row_columns(self._file.row(index)[0])

    def answer(self, index: int) -> str | None:
        golds = self._golds(index)
        reference = self._grader.reference(golds[0]) if golds else None
        return None if reference is None else wrap(self._rule, reference)

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        final = after_reasoning(answer)
        if final is None:
            return 0.0, UNFINISHED
        extracted = extract(self._rule, final)
        if extracted is None:
            return 0.0, MISSING[self._rule]
        grades = (self._grader.grade(gold, extracted) for gold in self._golds(index))
        return max(grades, key=lambda grade: grade[0], default=(0.0, "the row has no reference answer"))

    def _read_golds(self, index: int) -> list[Any]:
        row, where = self._file.row(index)
        question = self.messages(index)[-1]["content"]
        return [
            self._grader.for_prompt(self._grader.gold(answer, where), question) for answer in row.get(REFERENCE, ())
        ]
