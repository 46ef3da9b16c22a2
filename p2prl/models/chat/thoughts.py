"""Translate the marks around a model's thoughts to <think> and </think>, which graders know. Pure.

Peers recompute rewards, so these rules must be the same on every node.
"""

import re

THINK_OPEN = "<think>"
THINK_CLOSE = "</think>"
# These count for every model, since some write them without any trace in their template or vocabulary.
_KNOWN = {
    "[THINK]": "[/THINK]",
    "\u25c1think\u25b7": "\u25c1/think\u25b7",
    "<seed:think>": "</seed:think>",
    "<|START_THINKING|>": "<|END_THINKING|>",
    "<|begin_of_thought|>": "<|end_of_thought|>",
    "<|channel>thought": "<channel|>",
    "<|open|>think<|sep|>": "<|close|>think<|sep|>",
    "to=self<|message|>": "to=user<|message|>",
    "<|content_thinking|>": "<|content_text|>",
    "<|channel|>analysis<|message|>": "<|channel|>final<|message|>",
}
# In the harmony format, a thought also ends where a constrained answer or a tool call begins.
_HEADER_END = r"[^<]{0,200}(?:<\|constrain\|>[^<]{0,20})?<\|message\|>"
_HARMONY_JSON = rf"<\|channel\|>(?:final{_HEADER_END}|commentary{_HEADER_END}(?=[{{\[]))"
_AROUND_ANSWER = re.compile(r"<\|(?:(?:START|END)_(?:RESPONSE|TEXT)|(?:begin|end)_of_solution|end|end_message)\|>")
_TAG = re.compile(r"[<\[][\w|:/-]{0,30}(?:think|thought|reason)[\w|:/-]{0,30}[>\]]", re.IGNORECASE)
# Any other tag needs a closing one in the markup, since it may be a switch such as <no_think>.
_PLAIN_OPENING = re.compile(r"<(?:\w+:)?(?:think|thinking|thought|reason|reasoning)>", re.IGNORECASE)
_CLOSING_TO_OPENING = (
    ("/", ""),
    *((case("end"), case(word)) for case in (str.lower, str.upper, str.title) for word in ("start", "begin")),
)


class ThoughtMarks:
    """`markup` is the model's chat template and added tokens. A tag like <reasoning> counts only if it is there."""

    def __init__(self, markup: str) -> None:
        pairs = _KNOWN | _own_pairs(markup)
        self.are_unusual = any(mark in markup for pair in pairs.items() for mark in pair)
        self._opening = re.compile("|".join(map(re.escape, pairs)))
        self._closing = re.compile("|".join([*map(re.escape, pairs.values()), _HARMONY_JSON]))

    def translate(self, text: str) -> str:
        text = self._opening.sub(THINK_OPEN, text)
        text = self._closing.sub(THINK_CLOSE, text)
        return _AROUND_ANSWER.sub("", text)


def _own_pairs(markup: str) -> dict[str, str]:
    """Return the closing marks by their opening ones. A template may show only one of the two."""
    tags = sorted(set(_TAG.findall(markup)) - {THINK_OPEN, THINK_CLOSE})
    pairs = {tag: f"</{tag[1:]}" for tag in tags if _PLAIN_OPENING.fullmatch(tag)}
    for tag in tags:
        for closing, opening in _CLOSING_TO_OPENING:
            partner = tag.replace(closing, opening, 1)
            if partner != tag and (partner in tags or closing == "/"):
                pairs[partner] = tag
    return pairs
