"""A chat goes on from what was said before, and begins anew after an empty line or text that the model can't read."""

import asyncio
import io
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from p2prl import recipe as recipes
from p2prl.cli.model.chat import _talk
from p2prl.environments.display import readable_reply
from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.records import Completion, Segment, Tokens, Version
from p2prl.rollout.messages import Generated
from tests import factories


class Engine:
    """Says the same to everything."""

    alive = True

    def __init__(self, text: str = "7") -> None:
        self.text = text
        self.asked: list[Tokens] = []

    async def generate(
        self, version: Version, prompts: Sequence[Tokens], num_answers: int, seed: int, images=()
    ) -> Generated:
        self.asked += prompts
        tokens = tuple(CharTokenizer().encode_prompt(self.text)[-len(self.text) :])
        answer = Completion(tokens, bytes(4 * len(tokens)), (Segment(0, len(tokens)),), "length")
        return Generated(0, ((answer,),), (version,), 1, 0.1)


def test_the_model_knows_what_was_said(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    lines, engine = iter(["1+2=", "3+4=", "", "5+6=", "\u4f60", "7+8="]), Engine()

    def type_line(prompt: str) -> str:
        try:
            return next(lines)
        except StopIteration:
            raise EOFError from None

    monkeypatch.setattr("builtins.input", type_line)
    tokenizer: Any = CharTokenizer()
    with asyncio.Runner() as runner:
        _talk(runner, engine, tokenizer, factories.version(3))  # pyright: ignore[reportArgumentType]
    first = tuple(tokenizer.encode_prompt("1+2="))
    assert engine.asked[0] == first and engine.asked[1][: len(first)] == first and len(engine.asked[1]) > len(first) + 4
    assert engine.asked[2:] == [tuple(tokenizer.encode_prompt(text)) for text in ("5+6=", "7+8=")]
    assert capsys.readouterr().out.splitlines() == ["7 ...", "7 ...", "(a new chat)", "7 ...", "7 ...", ""]


@pytest.mark.parametrize(("said", "shown"), [("24", "42 (generated lowest digit first as 24)"), ("4+", "4+")])
def test_a_sum_is_shown_as_people_write_it(monkeypatch, capsys, said, shown) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("17+25=\n"))
    readable = partial(readable_reply, recipe=recipes.find("addition")[0])
    with asyncio.Runner() as runner:
        _talk(runner, Engine(said), CharTokenizer(), factories.version(3), readable=readable)
    assert capsys.readouterr().out.startswith(f"> {shown} ...")
