"""The recipe's tools in `p2prl chat`. Each chat is one episode, which begins with the first training row."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from p2prl.environments.messages import Opening, ScoringItem
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat


class Results(NamedTuple):
    token_ids: list[int]
    texts: list[str]
    is_done: bool = False  # the environment has ended the episode


class ToolChat:
    """Its methods raise P2prlError when the tools fail."""

    def __init__(self, environment: EnvironmentWithCode, tokenizer: FolderTokenizer) -> None:
        self._environment = environment
        self._format = ToolFormat(tokenizer)
        self._session = environment.tool_session()
        self._tools: list[dict[str, Any]] = []

    async def begin(self, text: str, seed: int) -> Results:
        """Return the prompt with `text` as its last message, and what the environment's reset has added to that."""
        self._session.close()
        self._session = self._environment.tool_session()
        row = await self._environment.reward_input(ScoringItem(0, (), ()))
        row = replace(row, messages=(*row.messages[:-1], {"role": "user", "content": text}))
        opened = await self._session.reset(row, 1, seed)
        self._tools = json.loads(opened.tools_json)
        messages = Opening(0, opened.observation, opened.tools_json).added_to(row.messages)
        return Results(
            self._format.encode_prompt(messages, self._tools), [opened.observation] if opened.observation else []
        )

    async def run_calls(self, turn: Sequence[int], before: Sequence[int]) -> Results | None:
        """Return None for a turn without a call."""
        message = self._format.parse(turn, before, self._tools).message
        if not message.get("tool_calls"):
            return None
        called = (await self._session.call({0: json.dumps(message)}))[0]
        texts = [result["content"] for result in called.messages]
        return Results(self._format.encode_results(called.messages, turn[-1]), texts, called.is_done)
