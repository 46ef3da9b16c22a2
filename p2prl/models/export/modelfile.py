"""The Modelfile with which Ollama gives an export the prompts and the sampling of its training. Pure.

Ollama's templates are written in Go's language, not in Jinja. So chats of placeholders are rendered, and the texts between
the placeholders become the constants of one Go template. They are escaped, so no text can become a command.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import Message
from p2prl.models.export import modelfile_tools

Render = Callable[[Sequence[Message]], str]
_SYSTEM = "p2prl-system"
_TURNS = tuple(f"p2prl-turn-{number}" for number in range(5))
_ESCAPES = {"\n": r"\n", "\\": r"\\", '"': r"\x22"}
_TEMPLATE = """
{{- if .System }}{{ %(before_system)s }}{{ .System }}{{ %(after_system)s }}
{{- else }}{{ %(start)s }}
{{- end }}
{{- $last := "none" }}
{{- range .Messages }}
{{- if ne .Role "system" }}
{{- if eq .Role "assistant" }}{{ %(before_answer)s }}
{{- else if ne $last "none" }}{{ %(after_answer)s }}
{{- end }}
{{- .Content }}
{{- $last = .Role }}
{{- end }}
{{- end }}
{{- if ne $last "assistant" }}{{ %(end)s }}{{ end }}
""".strip()


class Frame(NamedTuple):
    """The texts around the messages of a chat."""

    start: str  # up to the first question, with the recipe's system prompt and few-shot turns
    before_system: str  # this and the next replace `start` where the chat has a system prompt of its own
    after_system: str
    before_answer: str
    after_answer: str
    end: str  # the generation prompt

    def around(self, turns: Sequence[str]) -> str:
        """Return what the Go template writes for alternating questions and answers."""
        between = (self.before_answer, self.after_answer)
        earlier = "".join(turn + between[number % 2] for number, turn in enumerate(turns[:-1]))
        return self.start + earlier + turns[-1] + self.end


def modelfile(
    render: Render,
    preamble: Sequence[Message],
    stop: Sequence[str],
    parameters: Mapping[str, float],
    has_tools: bool = False,
) -> tuple[str, list[str]]:
    """Return the file, and where it departs from the training. Raises ConfigError if even one question would."""
    frame = _frame_of(render, preamble)
    notes = []
    template = _filled(_TEMPLATE, frame._asdict())
    if has_tools:
        try:
            template = _filled(
                modelfile_tools.TEMPLATE, frame._asdict() | modelfile_tools.tool_constants(render, preamble)
            )
            notes.append(
                "Ollama writes the parameters of tools in its own JSON, which differs from that of the training"
            )
        except ConfigError as error:
            notes.append(f"it offers no tools, since {error}. For tools, use transformers serve or vLLM")
    lines = ["FROM .", f'TEMPLATE """{template}"""']
    system = "".join(message["content"] for message in preamble if message["role"] == "system")
    if system and _is_quotable(system) and frame.before_system + system + frame.after_system == frame.start:
        lines.append(f'SYSTEM """{system}"""')  # otherwise the template alone has it
    lines += [f"PARAMETER stop {_quoted(text)}" for text in dict.fromkeys(stop) if text and _is_quotable(text)]
    lines += [f"PARAMETER {name} {value}" for name, value in parameters.items()]
    notes += [
        f"it can't hold the stop string {text!r}, so send that with each request"
        for text in stop
        if not _is_quotable(text)
    ]
    if not _is_exact(frame, render, preamble, _TURNS):
        notes.append("its prompt is the trained one only for the first question of a chat")
    return "\n".join(lines) + "\n", notes


def _filled(template: str, constants: Mapping[str, str]) -> str:
    return template % {name: _go_string(text) for name, text in constants.items()}


def _frame_of(render: Render, preamble: Sequence[Message]) -> Frame:
    start, _, end = render(_chat(preamble, _TURNS[:1])).partition(_TURNS[0])
    examples = [message for message in preamble if message["role"] != "system"]
    with_system = render(_chat([{"role": "system", "content": _SYSTEM}, *examples], _TURNS[:1]))
    before_system, _, after_system = with_system.partition(_TURNS[0])[0].partition(_SYSTEM)
    before_answer = end
    after_answer = "\n\n"
    with contextlib.suppress(ConfigError):  # a template may refuse a second question
        longer = render(_chat(preamble, _TURNS))
        if all(turn in longer for turn in _TURNS):
            before_answer = longer.partition(_TURNS[0])[2].partition(_TURNS[1])[0]
            after_answer = longer.partition(_TURNS[1])[2].partition(_TURNS[2])[0]
    frame = Frame(
        start=start,
        before_system=before_system,
        after_system=after_system,
        before_answer=before_answer,
        after_answer=after_answer,
        end=end,
    )
    if not _is_exact(frame, render, preamble, ['Is "A" < b?\nSay why.']):
        raise ConfigError("the chat template changes or repeats the question")
    return frame


def _chat(preamble: Sequence[Message], turns: Sequence[str]) -> list[Message]:
    roles = ("user", "assistant")
    return [*preamble, *({"role": roles[number % 2], "content": turn} for number, turn in enumerate(turns))]


def _is_exact(frame: Frame, render: Render, preamble: Sequence[Message], turns: Sequence[str]) -> bool:
    try:
        return frame.around(turns) == render(_chat(preamble, turns))
    except ConfigError:
        return False


def _go_string(text: str) -> str:
    escaped = (_ESCAPES.get(each, each if each.isprintable() else f"\\U{ord(each):08x}") for each in text)
    return f'"{"".join(escaped)}"'


def _is_quotable(text: str) -> bool:
    """A Modelfile has no escapes, and its parser drops characters that are not printable."""
    return '"""' not in text and all(each.isprintable() or each in "\n\t" for each in text)


def _quoted(text: str) -> str:
    return f'"""{text}"""' if '"' in text else f'"{text}"'
