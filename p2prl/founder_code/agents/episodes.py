"""A group's episodes with an agent, as the daemon plays them.

Unlike tools, an agent gets every turn, since any may decide its reward. If it asks for one that the recipe's limits don't
allow, it gets an empty turn or an error, and may still return a reward.
"""

import json
import re
from typing import Any

from msgspec.structs import replace

from p2prl.environments.messages import ScoringItem
from p2prl.founder_code import endings
from p2prl.founder_code.calling import MAX_ERROR_CHARACTERS
from p2prl.founder_code.episodes import LocalEpisodes
from p2prl.founder_code.messages import AgentFailure, AgentTurn
from p2prl.founder_code.totals import GroupScores
from p2prl.recipe.sections import ToolsSection
from p2prl.records import Tokens

MAX_EMPTY_TURNS = 8  # An agent that asks for more gets the error after all.
_EMPTY_TURN = AgentTurn(json.dumps({"role": "assistant", "content": ""}), is_cut=True)
_THOUGHT = re.compile(r".*?</think>\s*", re.DOTALL)


class AgentEpisodes(LocalEpisodes):
    def __init__(self, *arguments: Any, section: ToolsSection) -> None:
        super().__init__(*arguments)
        self._section = section
        self._warning = ""

    async def _play_round(self) -> dict[int, Tokens]:
        transcript = self.transcript
        await self._read_turns()
        results = await self._tools.deliver({number: await self._last_turn(number) for number in transcript.active})
        waiting = {number: each for number, each in results.items() if not each.is_done}
        due = {number: each for number, each in waiting.items() if transcript.may_go_on(number)}
        for number in results.keys() - due.keys():
            self._num_calls += len(self.messages[number][-1].get("tool_calls", ()))
            self._endings[number] = self._ending(number, is_waiting=number in waiting)
            if failure := results[number].agent_failure:
                self._note_failure(number, failure)
        given = await self._give(due)
        if at_limit := waiting.keys() - given.keys():
            await self._end_at_limit(sorted(at_limit))
        return given

    async def _end_at_limit(self, numbers: list[int]) -> None:
        """Empty turns let the agent score the episode as if the model had given up here, which it may punish."""
        waiting = set(numbers)
        for _ in range(MAX_EMPTY_TURNS if self._section.at_limit == "empty_turn" else 0):
            if uncut := [number for number in sorted(waiting) if not self.transcript.are_cut[number]]:
                waiting -= await self._deliver_after_limit(uncut, _EMPTY_TURN)
        if waiting:
            await self._deliver_after_limit(sorted(waiting), None)

    async def _deliver_after_limit(self, numbers: list[int], turn: AgentTurn | None) -> set[int]:
        """Return the episodes that are over. A crash is no news here, since few agents expect the limit."""
        results = await self._tools.deliver(dict.fromkeys(numbers, turn))
        for each in results.values():
            if (failure := each.agent_failure) and (failure.is_refusal or failure.is_outage):
                self._warning = failure.text[:MAX_ERROR_CHARACTERS]
        return {number for number, each in results.items() if each.is_done}

    @property
    def _offers_tools(self) -> bool:
        return self.opening.tools_json != "[]"

    async def _last_turn(self, number: int) -> AgentTurn:
        prompt = self.transcript.prompt
        *earlier, turn = self.transcript.parts[number]
        messages = self.messages[number]
        if messages[-1].get("tool_calls") and not self._offers_tools:  # such an agent reads calls from the text itself
            messages[-1] = {"role": "assistant", "content": await self._text_of(turn)}
        elif self._section.thoughts == "in_text":
            messages[-1] = _with_thought(messages[-1], await self._text_of(turn))
        return AgentTurn(
            message_json=json.dumps(messages[-1]),
            is_cut=self.transcript.are_cut[number],
            num_prompt_tokens=len(prompt.token_ids) + sum(map(len, earlier)),
            num_tokens=len(turn),
        )

    async def _text_of(self, turn: Tokens) -> str:
        prompt = self.transcript.prompt
        return (await self._chat.reward_input(ScoringItem(prompt.index, prompt.token_ids, (turn,)))).completions[0]

    def _ending(self, number: int, *, is_waiting: bool) -> str:
        if self.transcript.are_cut[number]:
            return endings.MAX_NEW_TOKENS
        if is_waiting:
            return endings.MAX_TURNS
        is_answer = self._offers_tools and not self.messages[number][-1].get("tool_calls")
        return self._endings[number] if is_answer else endings.AGENT

    def _note_failure(self, number: int, failure: AgentFailure) -> None:
        """The owner is warned of a refusal or an outage at once, and of crashes where most of a group has them."""
        if not self.transcript.are_cut[number]:
            self._endings[number] = endings.AGENT_FAILURE
        are_most = 2 * self._endings.count(endings.AGENT_FAILURE) > len(self._endings)
        if failure.is_refusal or failure.is_outage or are_most:
            self._warning = failure.text[:MAX_ERROR_CHARACTERS]

    async def _score(self) -> GroupScores:
        scores = await super()._score()
        return replace(scores, warning=self._warning or scores.warning)


def _with_thought(message: dict[str, Any], text: str) -> dict[str, Any]:
    """Put the thought back into the content of a parsed turn, whose whole `text` is given."""
    if not message.get("tool_calls"):
        return message | {"content": text} if "think>" in text or "reasoning_content" in message else message
    if "reasoning_content" not in message and "thinking" not in message:
        return message
    thought = _THOUGHT.match(text)
    return message | {"content": thought[0] + message["content"]} if thought else message
