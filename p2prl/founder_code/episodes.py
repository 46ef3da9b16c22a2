"""The episodes of one group, from the reset to the rewards. They advance together, one turn of each in a round.

An episode ends with a turn that gets no reply or was cut off, with the recipe's last turn, with results that don't fit into
`max_given_tokens`, or when its environment says so. Its outcome names which of these `endings` it was.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from p2prl.environments.conversation import TurnRules
from p2prl.environments.messages import Opening, ReadTurn, RewardInput, ScoringItem, ToolResults, TurnToRead
from p2prl.errors import P2prlError
from p2prl.founder_code import endings
from p2prl.founder_code.messages import AgentTurn, CallResults, Opened
from p2prl.founder_code.totals import GroupScores
from p2prl.records import Prompt, Tokens, Wire


class EpisodesLost(P2prlError):
    """A group's episodes can't begin or go on. That is no fault of its worker."""


class HostBusy(EpisodesLost):
    """The episodes can't begin now, but perhaps in a moment."""


class RequestRefused(EpisodesLost):
    """An agent's first request can't be trained on."""


class ToolsCrashed(EpisodesLost):
    """This group's request ended a reward process, together with all other episodes in it."""


class ProcessLost(EpisodesLost):
    """The reward process that held these episodes had ended before this request, usually by another group's."""


class SampledTurn(Wire, frozen=True):
    token_ids: Tokens
    is_cut: bool = False  # at the length limit


class Outcome(NamedTuple):
    scores: GroupScores
    num_calls: int
    num_failed_calls: int
    receipt: bytes = b""  # the host's signed word on all this, for a group that goes to the swarm
    endings: tuple[str, ...] = ()  # of each episode
    failure: str = ""  # of one of the calls; only where they ran


class Transcript:
    """The tokens of a group's episodes so far. Worker and host each keep one."""

    def __init__(self, prompt: Prompt, size: int, rules: TurnRules) -> None:
        self.prompt = prompt
        self.parts: list[list[Tokens]] = [[] for _ in range(size)]  # sampled and given in turn
        self.active = list(range(size))  # the episodes whose next turn is due
        self.are_cut = [False] * size
        self._rules = rules

    def add_turns(self, turns: Sequence[SampledTurn]) -> None:
        for number, turn in zip(self.active, turns, strict=True):
            self.parts[number].append(turn.token_ids)
            self.are_cut[number] = turn.is_cut

    def may_go_on(self, number: int, reply: Tokens = ()) -> bool:
        """Whether the recipe lets this reply follow the episode's last turn."""
        parts = self.parts[number]
        fits = sum(map(len, parts[1::2])) + len(reply) <= self._rules.max_given_tokens
        return fits and len(parts[::2]) < self._rules.max_turns and not self.are_cut[number]

    def add_replies(self, replies: Sequence[Tokens]) -> None:
        """An empty reply ends its episode."""
        answered = {number: reply for number, reply in zip(self.active, replies, strict=True) if reply}
        for number, reply in answered.items():
            self.parts[number].append(reply)
        self.active = [*answered]

    @property
    def item(self) -> ScoringItem:
        return ScoringItem(
            index=self.prompt.index,
            prompt_ids=self.prompt.token_ids,
            completions=tuple(sum(parts, ()) for parts in self.parts),
            finishes=tuple("length" if is_cut else "stop" for is_cut in self.are_cut),
            runs=tuple(tuple(map(len, parts)) for parts in self.parts),
        )


class Episodes(Protocol):
    """A group's episodes, here or at a host. `outcome` is set when the last one has ended."""

    transcript: Transcript
    outcome: Outcome | None

    async def reply(self, turns: Sequence[SampledTurn]) -> tuple[Tokens, ...]:
        """Answer the next turn of each active episode. Raises EpisodesLost."""
        ...

    def close(self) -> None: ...


class Chat(Protocol):
    """Converts between tokens and messages. Implemented by `EnvironmentClient`."""

    async def reward_input(self, item: ScoringItem) -> RewardInput: ...
    async def opening_prompt(self, opening: Opening) -> Prompt: ...
    async def read_turns(self, turns: Sequence[TurnToRead]) -> tuple[ReadTurn, ...]: ...
    async def encode_results(self, results: Sequence[ToolResults]) -> tuple[Tokens, ...]: ...


class Tools(Protocol):
    """The environment instances of one group. Implemented by `ToolSession`."""

    async def reset(self, row: RewardInput, size: int, seed: int) -> Opened: ...
    async def call(self, turns: dict[int, str]) -> dict[int, CallResults]: ...
    async def deliver(self, turns: Mapping[int, AgentTurn | None]) -> dict[int, CallResults]: ...
    async def score(self, group: RewardInput) -> GroupScores: ...
    def close(self) -> None: ...


class LocalEpisodes:
    """Implements `Episodes` with this machine's processes. `step` is `trainer_state.global_step` for the rewards."""

    def __init__(
        self, chat: Chat, tools: Tools, opening: Opening, transcript: Transcript, step: int, has_user: bool
    ) -> None:
        self.transcript = transcript
        self.outcome: Outcome | None = None
        self._chat = chat
        self._tools = tools
        self.opening = opening
        self._step = step
        self._has_user = has_user
        self._endings = [""] * len(transcript.parts)  # what ends each episode, unless it gets a reply
        self._failure = ""
        self.messages: list[list[dict[str, Any]]] = [[] for _ in transcript.parts]
        self._num_calls = 0
        self._num_failed_calls = 0

    @classmethod
    async def open(
        cls, chat: Chat, tools: Tools, rules: TurnRules, *, index: int, size: int, seed: int, step: int, **options: Any
    ) -> LocalEpisodes:
        """`options` are for a subclass."""
        try:
            opened = await tools.reset(await chat.reward_input(ScoringItem(index, (), ())), size, seed)
            opening = Opening(
                index=index,
                observation=opened.observation,
                tools_json=opened.tools_json,
                messages_json=opened.messages_json,
            )
            transcript = Transcript(await chat.opening_prompt(opening), size, rules)
            return cls(chat, tools, opening, transcript, step, opened.has_user, **options)
        except BaseException:
            tools.close()
            raise

    async def reply(self, turns: Sequence[SampledTurn]) -> tuple[Tokens, ...]:
        transcript = self.transcript
        transcript.add_turns(turns)
        given = await self._play_round()
        replies = tuple(given.get(number, ()) for number in transcript.active)
        transcript.add_replies(replies)
        if not transcript.active:
            self.outcome = Outcome(
                scores=await self._score(),
                num_calls=self._num_calls,
                num_failed_calls=self._num_failed_calls,
                endings=tuple(self._endings),
                failure=self._failure,
            )
            self.close()
        return replies

    def close(self) -> None:
        self._tools.close()

    async def _read_turns(self) -> dict[int, str]:
        """Return the new messages that the tools or the environment's user get, as JSON by episode."""
        transcript = self.transcript
        last_parts = ([transcript.prompt.token_ids, *transcript.parts[number]][-2:] for number in transcript.active)
        turns = [TurnToRead(turn, before, self.opening.tools_json) for before, turn in last_parts]
        due = {}
        for number, turn in zip(transcript.active, await self._chat.read_turns(turns), strict=True):
            message = json.loads(turn.message_json)
            self.messages[number].append(message)
            if turn.is_malformed:
                self._num_calls += 1
                self._num_failed_calls += 1
                self._failure = self._failure or "the model wrote a call that can't be read"
            if transcript.are_cut[number]:
                self._endings[number] = endings.MAX_NEW_TOKENS
            elif not message.get("tool_calls"):
                self._endings[number] = endings.UNREADABLE_CALL if turn.is_malformed else endings.ANSWER
                if self._has_user:  # even the last turn, which may decide the reward
                    due[number] = turn.message_json
            elif transcript.may_go_on(number):
                due[number] = turn.message_json
            else:
                self._endings[number] = endings.MAX_TURNS
        return due

    async def _play_round(self) -> dict[int, Tokens]:
        """Return the replies to the episodes that go on."""
        due = await self._read_turns()
        return await self._give(await self._tools.call(due)) if due else {}

    async def _give(self, answered: dict[int, CallResults]) -> dict[int, Tokens]:
        """Encode the results, and end the episodes that have no room for theirs."""
        transcript = self.transcript
        called = {number: each for number, each in answered.items() if each.messages}
        results = [ToolResults(each.messages, transcript.parts[number][-1][-1]) for number, each in called.items()]
        given = {}
        for (number, each), reply in zip(called.items(), await self._chat.encode_results(results), strict=True):
            fits = bool(reply) and transcript.may_go_on(number, reply)
            self._count_calls(each, fits)
            if fits:
                self.messages[number] += each.messages
            if each.is_done:
                self._endings[number] = endings.ENVIRONMENT
            elif fits:
                given[number] = reply
            else:
                self._endings[number] = endings.MAX_GIVEN_TOKENS if transcript.may_go_on(number) else endings.MAX_TURNS
        return given

    def _count_calls(self, results: CallResults, fits: bool) -> None:
        num_calls = sum(message["role"] == "tool" for message in results.messages)
        self._num_calls += num_calls
        self._num_failed_calls += results.num_failed if fits else num_calls
        if num_calls and not fits:
            self._failure = f"a result is too long for {endings.MAX_GIVEN_TOKENS}"
        self._failure = results.failure or self._failure

    async def _score(self) -> GroupScores:
        item = self.transcript.item
        last_turns = tuple(parts[-1] for parts in self.transcript.parts)
        group = await self._chat.reward_input(ScoringItem(item.index, item.prompt_ids, last_turns))
        return await self._tools.score(
            replace(
                group,
                messages=tuple(self.opening.added_to(group.messages)),
                completion_ids=item.completions,
                chats_json=json.dumps(self.messages),
                step=self._step,
            )
        )


async def replay(episodes: Episodes, turns: Sequence[Sequence[Tokens]], finishes: Sequence[str] = ()) -> GroupScores:
    """Play recorded turns in new episodes, and return their rewards. Raises EpisodesLost."""
    remaining = [list(map(SampledTurn, each)) for each in turns]
    for each, finish in zip(remaining, finishes, strict=False):
        each[-1] = replace(each[-1], is_cut=finish == "length")
    try:
        while episodes.outcome is None:
            due = [remaining[number] for number in episodes.transcript.active]
            await episodes.reply([each.pop(0) if each else SampledTurn((), is_cut=True) for each in due])
        return episodes.outcome.scores
    finally:
        episodes.close()
