"""Turn a row's answer into its references: the final answers that count as right.

A cell that has several readings, such as 1,125 or the option 2, is read as the rest of its column shows.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from string import ascii_uppercase
from typing import Any

from p2prl.data.chats import from_json, read_chat
from p2prl.data.extract import extract
from p2prl.data.guesses import Guesses
from p2prl.data.layout import Layout, first_column, options_in
from p2prl.data.numbers import is_number
from p2prl.data.prompt_template import as_text, is_chat, is_empty, lookup
from p2prl.data.readers import Row
from p2prl.errors import ConfigError

# How a number can name an option.
NUMBERINGS = {"text": "an option's text", "from_0": "a place counted from 0", "from_1": "a place counted from 1"}
_PARTS = ("ground_truth", "aliases", "text", "value")  # of an answer that is an object
ODD_SHARE = 10  # References of a kind don't decide for all if another kind is so many times as common.
_FINAL_LINE = re.compile(r"####(?<!\S####)[ \t]*([^\n]+?)\s*\Z")  # A search skips to a literal start quickly.
_BOX = "\\boxed{"
_QUANTITY = re.compile(r"[-+\u2212$€£ ]*([0-9](?:[0-9., \u00a0\u202f]*[0-9])?)(?:\s?[^0-9\\,]{1,8})?")
_WITH_POINT = re.compile(r"(?:[1-9][0-9]{0,2}(?:[,\s][0-9]{3})+|[0-9]+)(?:\.[0-9]+)?")
_WITH_COMMA = re.compile(r"(?:[1-9][0-9]{0,2}(?:[.\s][0-9]{3})+|[0-9]+)(?:,[0-9]+)?")


class References:
    """`rows` gives all rows again. `numbering` and `decimal_comma` are the user's choices, if any."""

    def __init__(
        self,
        layout: Layout,
        rows: Callable[[], Iterable[Row]],
        guesses: Guesses,
        numbering: str = "",
        decimal_comma: bool | None = None,
    ) -> None:
        if numbering not in ("", *NUMBERINGS):
            raise ConfigError(f"numbering = {numbering!r} is unknown; use one of {', '.join(NUMBERINGS)}")
        self._layout = layout
        self._rows = rows
        self._guesses = guesses
        self._numbering = numbering
        self.decimal_comma = decimal_comma

    def _place(self, row: Row) -> str:
        return f"column {self._layout.answer!r} of {row.where}"

    def whole(self, row: Row) -> Any:
        """Return the answer's cell; of a chat, the last reply or its tool calls."""
        value = lookup(row.columns, self._layout.answer) if self._layout.answer else None
        if isinstance(value, list) and is_chat(value):
            last = read_chat(value, row.where)[-1]
            calls = [call["function"] for call in last.get("tool_calls", ())]
            return calls or (last["content"] if last["role"] == "assistant" else None)
        return value

    def worked(self, row: Row) -> list[Any]:
        """Return the accepted answers as the row has them, with any working. A list or object among them is one answer."""
        value = self.whole(row)
        if isinstance(value, dict) and (part := first_column(value, _PARTS)):
            if value.keys() - {part, "answer_start"}:
                text = f"{self._place(row)} is an object, and its {part!r} is taken as the answer"
                self._guesses.add("answer_part", f"{text}. To compare all of it: --param grader=json")
            value = lookup(value, part)
        parsed = from_json(value)
        if isinstance(parsed, dict) or (
            isinstance(parsed, list) and any(isinstance(each, str | dict) for each in parsed)
        ):
            value = parsed  # "[1, 2]" stays text, since it may be an interval
        if isinstance(value, list) and all(isinstance(each, dict) and "answer_start" in each for each in value):
            value = [each.get("text") for each in value]
        if not isinstance(value, list) or any(isinstance(each, list | dict) for each in value):
            value = [value]
        return [answer for answer in value if not is_empty(answer)]

    def final(self, row: Row, is_choice: bool, reads_numbers: bool) -> list[str]:
        """Return "72" for "... #### 72", "B" for the second option, and JSON for an object."""
        answers = self.worked(row)
        if len(set(map(as_text, answers))) > 1:
            self._guesses.add(
                "alternatives",
                f"{self._place(row)} is a list, and any one of its items earns the reward. If the whole list is the "
                "answer: --param grader=json",
            )
        if is_choice:
            return [self._letter(answer, row) for answer in answers]
        texts = [self._last_step(answer, row) for answer in answers]
        is_written = reads_numbers and all(isinstance(answer, str) for answer in answers)
        return [self._with_point(text) for text in texts] if is_written else texts

    def _last_step(self, answer: Any, row: Row) -> str:
        if not isinstance(answer, str):
            return as_text(answer)
        if marked := _FINAL_LINE.search(answer.strip()):
            return marked[1]
        last = extract("boxed", answer)
        if last and len({extract("boxed", _BOX + part) for part in answer.split(_BOX)[1:]} - {None, ""}) > 1:
            self._guesses.add(
                "boxes",
                f"{self._place(row)} has several different \\boxed{{}} answers, and only the last one counts: {last[:40]}. "
                "If all belong to the answer, write them in one box",
            )
        return last or answer.strip()

    # -- numbers ----------------------------------------------------------------------------------------------------

    def _with_point(self, text: str) -> str:
        quantity = _QUANTITY.fullmatch(text)
        if quantity is None or not re.search("[.,]", quantity[1]) or not _WITH_COMMA.fullmatch(quantity[1]):
            return text
        if self.decimal_comma is None:
            self.decimal_comma = self._survey_numbers()
        with_point = text.replace(quantity[1], quantity[1].replace(".", "").replace(",", "."))
        return with_point.rstrip("€£ \u00a0") if self.decimal_comma else text

    def _survey_numbers(self) -> bool:
        """Return whether the column has decimal commas."""
        first: dict[tuple[bool, bool], str] = {}  # by whether a number can have a decimal point, and a decimal comma
        counts = Counter[tuple[bool, bool]]()
        has_other_answers = False
        for row in self._rows():
            for text in (self._last_step(answer, row) for answer in self.worked(row)):
                if (quantity := _QUANTITY.fullmatch(text)) is None:
                    has_other_answers |= not is_number(text)
                elif re.search("[.,]", number := quantity[1]):
                    readings = bool(_WITH_POINT.fullmatch(number)), bool(_WITH_COMMA.fullmatch(number))
                    first.setdefault(readings, f"{text} in {row.where}")
                    counts[readings] += 1
        point, comma, either = (first.get(readings) for readings in ((True, False), (False, True), (True, True)))
        column = f"column {self._layout.answer!r}"
        if has_other_answers or (False, False) in first:  # then 1,2 may well be a list
            point = None if comma else point
            comma = None
        if point and comma and either:
            raise ConfigError(
                f"{column} has {point} and {comma}, so {either} has two readings. Write all numbers alike, or set "
                "--param decimal_comma=true or false"
            )
        if comma and counts[False, True] * ODD_SHARE <= counts[True, True]:
            raise ConfigError(
                f"{column} has {comma}, which would give {counts[True, True]:,} numbers like {either} another value. "
                "Correct it, or set --param decimal_comma=true or false"
            )
        if comma:
            text = f"{column} has {comma}, so its commas are read as decimal commas"
            self._guesses.add("number_style", f"{text}. If these are lists: --param grader=exact")
        elif either and not point:
            text = (
                f"in {column}, a comma is read as a thousands separator and a point as a decimal point, as for {either}"
            )
            self._guesses.add("number_style", f"{text}. For the opposite: --param decimal_comma=true")
        return bool(comma) and not point

    # -- multiple choice --------------------------------------------------------------------------------------------

    def _letter(self, answer: Any, row: Row) -> str:
        readings = self._readings(answer, row)
        if "label" not in readings and readings:
            self._numbering = self._numbering or self._survey_options()
        if (place := readings.get("label", readings.get(self._numbering))) is not None:
            return ascii_uppercase[place]
        raise ConfigError(
            f"{self._place(row)} has {as_text(answer)[:50]!r}, which is none of the options: write a letter, or "
            f"{NUMBERINGS[self._numbering or 'from_0']} as in the other rows; or set --param numbering to one of "
            f"{', '.join(NUMBERINGS)}"
        )

    def _readings(self, answer: Any, row: Row) -> dict[str, int]:
        """Return the option that each reading of the answer gives; under "label" if there is no doubt."""
        options = options_in(self._layout, row.columns)[: len(ascii_uppercase)]
        letters = list(ascii_uppercase[: len(options) or None])
        listed = lookup(row.columns, self._layout.choices[0]) if self._layout.choices else None
        labels = listed.get("label") if isinstance(listed, dict) else None
        text = as_text(answer).strip()
        if text in options and self._numbering == "text":
            return {"label": options.index(text)}
        if isinstance(labels, list) and text in labels[: len(letters)]:
            return {"label": labels.index(text)}
        if (letter := text.strip("().").upper()) in letters:
            if text in options and options.index(text) != letters.index(letter):
                said = (
                    f"{self._place(row)} has {text!r}, which is read as a letter although another option has that text"
                )
                self._guesses.add("numbering", f"{said}. For the text: --param numbering=text", "letters")
            return {"label": letters.index(letter)}
        if not re.fullmatch("[0-9]{1,18}", text):
            labelled = re.fullmatch(r"\(?[A-Za-z][.):]\s*(.+)", text, re.DOTALL)
            option = labelled[1] if labelled and text not in options else text
            return {"label": options.index(option)} if option in options else {}
        places = {"text": options.index(text) if text in options else -1, "from_0": int(text), "from_1": int(text) - 1}
        return {name: place for name, place in places.items() if 0 <= place < len(letters)}

    def _survey_options(self) -> str:
        """Return the first of NUMBERINGS that suits all rows."""
        possible = list(NUMBERINGS)
        first = None
        has_one = False
        for row in self._rows():
            for answer in self.worked(row):
                if (readings := self._readings(answer, row)) and "label" not in readings:
                    possible = [name for name in possible if name in readings]
                    has_one |= readings.get("from_1") == 0
                    first = first or (row, answer, readings)
        if not possible or first is None or (possible == ["from_1"] and not has_one):
            return "from_0"  # the row that contradicts it is refused
        row, answer, readings = first
        chosen, *others = possible
        text = f"{self._place(row)} has {as_text(answer)}, which is read as {NUMBERINGS[chosen]}: "
        text += ascii_uppercase[readings[chosen]] + (". But no row has 0" if possible == ["from_0", "from_1"] else "")
        for other in others:
            text += f". As {NUMBERINGS[other]} it is {ascii_uppercase[readings[other]]}: --param numbering={other}"
        self._guesses.add("numbering", text)
        return chosen
