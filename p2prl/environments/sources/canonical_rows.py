"""A data set as an environment from grader revision 2 on: chats and lists of references from a canonical file.

The canonical file is the JSON Lines form that `recipe new` converts data to. A recipe pins the revision of the grading
rules. A gold is a reference answer as the grader has parsed it.
"""

from functools import lru_cache
from typing import Any

from p2prl.environments.data.canonical import OWN_COLUMNS, REFERENCE, SYSTEM, CanonicalFile
from p2prl.environments.data.prompt_template import Message, render, transcript
from p2prl.environments.graders.extract import MISSING, extract, wrap
from p2prl.environments.graders.revisions import UNFINISHED, after_reasoning
from p2prl.environments.graders.text import Grader
from p2prl.environments.protocol import package_version


class CanonicalRows:
    """Implements `Environment`, `Answered`, `ChatEnvironment` and `TabularEnvironment` of `protocol`."""

    revision = 2

    def __init__(
        self, name: str, file: CanonicalFile, template: str, grader: Grader, rule: str, data_hash: str
    ) -> None:
        self.name = name
        self.version = package_version(grader.package)
        self.data_hash = data_hash
        self.num_prompts: int | None = len(file.split.training)
        self.num_held_out = len(file.split.evaluation)
        self.notes: list[str] = []  # warnings, if the data was converted while loading
        self._file = file
        self._template = template
        self._grader = grader
        self._rule = rule  # how to extract the final answer, such as "boxed"
        self._golds = lru_cache(maxsize=256)(self._read_golds)  # the completions of a group share them

    def messages(self, index: int) -> list[Message]:
        row, where = self._file.row(index)
        messages = render(self._template, row, where)
        if SYSTEM in row and messages[0]["role"] != "system":
            return [{"role": "system", "content": str(row[SYSTEM])}, *messages]
        return messages

    def prompt(self, index: int) -> str:
        return transcript(self.messages(index))

    def columns(self, index: int) -> dict[str, Any]:
        row, _ = self._file.row(index)
        reference = {"reference": row[REFERENCE][0]} if row.get(REFERENCE) else {}
        return reference | {name: value for name, value in row.items() if name not in OWN_COLUMNS}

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
