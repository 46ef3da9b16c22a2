"""A chat goes on from what was said before, and begins anew after an empty line or text that the model can't read."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from p2prl.cli.model.chat import _talk
from p2prl.models.char_tokenizer import CharTokenizer
from p2prl.records import Completion, Segment, Tokens, Version
from p2prl.rollout.messages import Generated
from tests import factories


class Engine:
    """Says "7" to everything."""

    alive = True

    def __init__(self) -> None:
        self.asked: list[Tokens] = []

    async def generate(self, version: Version, prompts: Sequence[Tokens], num_answers: int, seed: int) -> Generated:
        self.asked += prompts
        tokens = tuple(CharTokenizer().encode_prompt("7")[-1:])
        answer = Completion(tokens, bytes(4), (Segment(0, 1),), "length")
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
