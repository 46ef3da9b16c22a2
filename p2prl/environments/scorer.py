"""Tokenize prompts, and score completions that arrive as tokens, possibly from a peer.

Rewards are in [0, 1] and details are short, whatever the environment's code does. In a multi-turn completion, the
environment's ("given") tokens must equal its replies on this machine, or the group is refused. An environment error ends an
honest worker's conversation, so no turn may follow one.

The policy's tokens are called `drawn`, and `runs` are the lengths of the alternating drawn and given turns.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any, Protocol, cast

import msgspec

from p2prl.data.image_file import ImageFiles
from p2prl.data.prompt_template import Message, transcript, with_preamble
from p2prl.environments.conversation import ONE_TURN, TurnRules, TurnTokens, split_turns
from p2prl.environments.demonstrations import DemonstrationEncoder, TaskIndex
from p2prl.environments.display import too_long_text
from p2prl.environments.isolation.limits import Guard, Guarded, RanTooLong, RewardFailed
from p2prl.environments.messages import (
    Opening,
    Preview,
    ReadTurn,
    RewardInput,
    ScoringItem,
    ScoringResult,
    ToolResults,
    TurnItem,
    TurnToRead,
)
from p2prl.environments.mixture import Mixture, period_of
from p2prl.environments.protocol import SETS_FROM, Environment
from p2prl.environments.spec import Spec
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.chat.thoughts import THINK_OPEN, ThoughtMarks
from p2prl.models.chat.tokenizer import Tokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.chat.tool_messages import split_tools, uses_tools
from p2prl.models.images.marks import images_of, marks_in, readable_marks
from p2prl.records import Pixels, Prompt

MAX_DETAIL_CHARACTERS = 256
MAX_REFERENCE_CHARACTERS = 2000
MAX_PREVIEWED = 2000
CHARACTERS_A_TOKEN = 32  # on average, at most: a reply with more characters than that is not even encoded
MAX_SLOW_COMPLETIONS = 2  # of one group; the others are not scored, here and at the group's worker
COMPLETION_S = 5.0  # limit for all turns and the reward of one completion
MEAN_COMPLETION_S = 2.0  # limit for a group's completions on average, apart from its slow ones
_PROBE = "9081726354"  # Even the built-in model can read digits.
Within = Callable[[float], AbstractContextManager[object]]  # limits the time of all guarded calls inside, together


class TurnMismatch(P2prlError):
    """The environment's replies here differ from those in a completion."""


class PromptRules(msgspec.Struct, frozen=True):
    """`preamble`: the recipe's system prompt and few-shot turns. `keeps_special_tokens`: graders see tags like </think>.

    With reward code, another process computes the rewards, and completions of the recipe's own prompts get 0 here. With
    tools, their prompts and replies are not compared either, since a host has signed them.
    """

    preamble: tuple[dict[str, str], ...] = ()
    keeps_special_tokens: bool = False
    has_reward_code: bool = False
    has_tools: bool = False


def prompt_rules(spec: Spec) -> PromptRules:
    return PromptRules(
        preamble=spec.preamble,
        keeps_special_tokens=spec.keeps_special_tokens,
        has_reward_code=spec.has_reward_code,
        has_tools=spec.has_tools,
    )


class TextTokenizer(Protocol):
    """The part of `models.chat.tokenizer.Tokenizer` that is needed here."""

    def encode_prompt(self, text: str | Sequence[Mapping[str, str]]) -> list[int]: ...
    def encode_turn(self, text: str, last: int) -> list[int]: ...
    def decode(self, ids: Sequence[int]) -> str: ...
    def decode_with_tags(self, ids: Sequence[int]) -> str: ...
    def decode_verbatim(self, ids: Sequence[int]) -> str: ...


class Stops(Protocol):
    """The part of `models.stop_strings.StopStrings` that is needed here."""

    def text(self, token_ids: Sequence[int]) -> str: ...
    def cut(self, text: str) -> str: ...
    def matches_finish_reason(self, token_ids: Sequence[int], finish_reason: str) -> bool: ...


def group_timeout_s(num_completions: int) -> float:
    """Return the time limit for scoring a group."""
    return MAX_SLOW_COMPLETIONS * COMPLETION_S + num_completions * MEAN_COMPLETION_S


def zero_rewards(num_completions: int, why: str, *, prompt_ok: bool = True, **flaw: Any) -> ScoringResult:
    return ScoringResult(
        prompt_ok, (0.0,) * num_completions, (_clean(why)[:MAX_DETAIL_CHARACTERS],) * num_completions, **flaw
    )


def too_slow(num_completions: int) -> ScoringResult:
    """Refuse the group instead of giving 0: a machine's speed must not decide a reward."""
    why = f"not graded: its completions took longer than {group_timeout_s(num_completions):g} s together"
    return zero_rewards(num_completions, why, too_slow=True)


class Scorer:
    def __init__(
        self,
        environment: Environment,
        tokenizer: TextTokenizer,
        guard: Guard,
        stops: Stops | None = None,
        rules: TurnRules = ONE_TURN,
        within: Within = lambda seconds: nullcontext(),
        clock: Callable[[], float] = time.monotonic,
        prompts: PromptRules = PromptRules(),
        tool_format: ToolFormat | None = None,
        thoughts: ThoughtMarks | None = None,
        images: ImageFiles | None = None,
    ) -> None:
        """`stops` is None if the recipe has no stop strings; then all of a completion's text counts."""
        self._environment = Guarded(environment, guard)
        self._guard = guard  # runs a call within time and memory limits
        self._names_member = isinstance(environment, Mixture)  # details then begin with the environment's name
        self._tokenizer = tokenizer
        self._stops = stops
        self._rules = rules
        self._within = within
        self._clock = clock
        self._prompts = prompts
        self._tool_format = tool_format
        self._thoughts = thoughts  # None where only <think> marks a thought
        self.images = images or ImageFiles()

    @cached_property
    def demonstrations(self) -> DemonstrationEncoder:
        tasks = TaskIndex(self._environment.environment, self._guard)
        tokenizer = cast(Tokenizer, self._tokenizer)
        return DemonstrationEncoder(tasks, tokenizer, self._tool_format, self._rules, self._prompts.preamble)

    def prompt(self, index: int) -> Prompt:
        """Raises RewardFailed if the environment can't make the prompt, ConfigError if the model can't read it."""
        row_messages = self._messages(index)
        return self._prompt(index, row_messages, self._encode(row_messages))

    def _prompt(self, index: int, row_messages: list[Message], token_ids: tuple[int, ...]) -> Prompt:
        if not self.images.digests:
            return Prompt(index, transcript(row_messages), token_ids)
        hashes = tuple(mark.hash for mark in images_of(row_messages))
        return Prompt(index, readable_marks(transcript(row_messages)), token_ids, hashes)

    def pixels(self, digest: bytes) -> Pixels:
        from p2prl.data.pictures import decode

        stored = self.images.read(digest.hex())
        image = self._guard(lambda: decode(stored))
        return Pixels(digest, image.width, image.height, image.tobytes())

    def picture(self, name: str) -> bytes:
        """Return an image as a new PNG, so that no browser or viewer opens a file that a stranger has written."""
        from p2prl.data.pictures import decode, encode

        stored = self.images.read(name)
        return self._guard(lambda: encode(decode(stored), compress_level=1))

    def _encode(self, row_messages: list[Message]) -> tuple[int, ...]:
        messages = with_preamble(self._prompts.preamble, row_messages)
        is_chat = len(messages) > 1 or uses_tools(messages)
        return tuple(self._tokenizer.encode_prompt(messages if is_chat else messages[0]["content"]))

    def decode_prompt(self, token_ids: Sequence[int]) -> str:
        """Return a prompt's text without what the chat template and the preamble put around a user's message."""
        probe = self.verbatim(self._encode([{"role": "user", "content": _PROBE}]))
        before, _, after = probe.rpartition(_PROBE)
        return self.verbatim(token_ids).removeprefix(before).removesuffix(after)

    def _messages(self, index: int) -> list[Message]:
        return [{**message, "content": _clean(message["content"])} for message in self._environment.messages(index)]

    def preview(self, context: int, completion_tokens: int) -> Preview:
        """Look at the first MAX_PREVIEWED training prompts; of a generator, at a few."""
        indices = range(min(period_of(self._environment.environment) or 8, MAX_PREVIEWED))
        prompts = (self.prompt(index) for index in indices)
        too_long = [prompt for prompt in prompts if len(prompt.token_ids) + completion_tokens > context]
        warnings = [f"{too_long_text(prompt, completion_tokens, context)}; it is skipped" for prompt in too_long[:3]]
        if len(too_long) > 3:
            warnings.append(f"{len(too_long):,} of the first {len(indices):,} prompts are skipped for their length")
        return Preview(
            prompt=self.verbatim(self.prompt(0).token_ids),
            reference=_clean(next(iter(self._environment.references(0)), "")),
            too_long=tuple(warnings),
        )

    def reference(self, index: int) -> str:
        """Return a prompt's reference answer, or "" if it has none or one for each of several turns."""
        try:
            references = self._environment.references(index)
        except RewardFailed:
            return ""
        return _clean(str(references[0])).strip()[:MAX_REFERENCE_CHARACTERS] if len(references) == 1 else ""

    def reward_input(self, item: ScoringItem) -> RewardInput:
        messages, tools = split_tools(with_preamble(self._prompts.preamble, self._messages(item.index)))
        columns_json = json.dumps(self._environment.columns(item.index))
        marks = {*images_of(messages), *marks_in(columns_json)} if self.images.digests else ()
        return RewardInput(
            messages=tuple(messages),
            columns_json=columns_json,
            images=tuple(self.pixels(mark.hash) for mark in sorted(marks)),
            completions=tuple(map(self.text, item.completions)),
            completion_ids=item.completions,
            chats_json=json.dumps(self._with_calls(item, json.dumps(tools))),
            num_rows=period_of(self._environment.environment),
            tools_json=json.dumps(tools),
        )

    def _with_calls(self, item: ScoringItem, tools_json: str) -> list[list[dict[str, Any]]]:
        """Return single turns as messages with their `tool_calls`. The content stays whole, for rewards that search it."""
        if self._tool_format is None or self._prompts.has_tools:
            return []
        chats = []
        for token_ids in item.completions:
            parsed = json.loads(self.read_turn(TurnToRead(token_ids, item.prompt_ids, tools_json)).message_json)
            calls = {"tool_calls": parsed["tool_calls"]} if "tool_calls" in parsed else {}
            chats.append([{"role": "assistant", "content": self.text(token_ids), **calls}])
        return chats

    def opening_prompt(self, opening: Opening) -> Prompt:
        assert self._tool_format is not None
        row_messages = opening.added_to(self._messages(opening.index))
        messages = row_messages if opening.messages_json else with_preamble(self._prompts.preamble, row_messages)
        token_ids = self._tool_format.encode_prompt(messages, json.loads(opening.tools_json))
        return self._prompt(opening.index, row_messages, tuple(token_ids))

    def read_turn(self, turn: TurnToRead) -> ReadTurn:
        tool_format = self._tool_format
        assert tool_format is not None
        try:
            parsed = self._guard(lambda: tool_format.parse(turn.token_ids, turn.before, json.loads(turn.tools_json)))
        except RewardFailed:  # a turn can be written to make the parser slow
            return ReadTurn(json.dumps({"role": "assistant", "content": self.text(turn.token_ids)}), is_malformed=True)
        return ReadTurn(json.dumps(parsed.message), parsed.is_malformed)

    def encode_results(self, results: ToolResults) -> tuple[int, ...]:
        """Return () for results that are far too long."""
        assert self._tool_format is not None
        if sum(len(each["content"]) for each in results.messages) > CHARACTERS_A_TOKEN * self._rules.max_given_tokens:
            return ()
        return tuple(self._tool_format.encode_results(results.messages, results.last))

    def text(self, token_ids: Sequence[int]) -> str:
        """Return a completion's text as the grader sees it, up to its first stop string."""
        if self._prompts.keeps_special_tokens:
            text = self._tokenizer.decode_with_tags(token_ids)
            return _clean(text if self._stops is None else self._stops.cut(text))
        return _clean(self._tokenizer.decode(token_ids) if self._stops is None else self._stops.text(token_ids))

    def verbatim(self, token_ids: Sequence[int]) -> str:
        return _clean(self._tokenizer.decode_verbatim(token_ids))

    def texts(self, parts: Sequence[Sequence[int]]) -> tuple[str, ...]:
        """Return the texts of a completion's sampled, given, sampled, ... parts. Stop strings end sampled parts only."""
        decode = (
            self._tool_format.results_text if self._tool_format and self._prompts.has_tools else self._tokenizer.decode
        )
        return tuple(_clean(decode(part)) if number % 2 else self.text(part) for number, part in enumerate(parts))

    def turn(self, item: TurnItem) -> tuple[int, ...]:
        """Return the environment's tokens before the next turn; () if the conversation is over."""
        parts = split_turns(item.token_ids, item.runs)
        try:
            return self._next_reply(item.index, parts, self._turn_texts(parts))
        except RewardFailed:
            return ()  # scoring the completion fails in the same way, and says why

    def reward(self, index: int, token_ids: Sequence[int]) -> tuple[float, str]:
        result = self._score_item(ScoringItem(index, (), (tuple(token_ids),)))
        return result.rewards[0], result.details[0]

    def check(self, item: ScoringItem) -> ScoringResult:
        """Check that a group's prompt tokens are those of its index, and score its completions."""
        count = len(item.completions)
        is_hosted = self._prompts.has_tools and item.index < SETS_FROM
        try:
            is_right = is_hosted or self.prompt(item.index).token_ids == item.prompt_ids
            mismatch = "" if is_right else "the prompt has other tokens"
        except (RewardFailed, ConfigError) as error:
            mismatch = f"no such prompt: {error}"
        # Rewards for another prompt are meaningless, and a peer must not make us spend time on them.
        if mismatch:
            return zero_rewards(count, mismatch, prompt_ok=False)
        if (position := self._bad_finish(item)) >= 0:
            return zero_rewards(count, "not graded: a completion has a wrong finish reason", bad_finish=position)
        if is_hosted:
            return zero_rewards(count, "")
        ends_at = self._clock() + group_timeout_s(count)
        with self._within(group_timeout_s(count)):
            result = self._score_item(item)
        return too_slow(count) if self._clock() >= ends_at else result

    def _score_item(self, item: ScoringItem) -> ScoringResult:
        names_member = self._names_member and not self._prompts.has_reward_code
        name = f"{self._environment.member(item.index).name}: " if names_member else ""
        rewards = []
        details = []
        num_slow = 0
        cache = dict[Any, tuple[float, str]]()
        for position in range(len(item.completions)):
            key = tuple(column[position : position + 1] for column in (item.completions, item.runs, item.finishes))
            try:
                if key not in cache or num_slow >= MAX_SLOW_COMPLETIONS:
                    with self._within(COMPLETION_S):
                        cache[key] = self._score(item, position, num_slow)
                reward, detail = cache[key]
            except RewardFailed as error:
                reward = 0.0
                detail = str(error)
                num_slow += isinstance(error, RanTooLong)
            except TurnMismatch as error:
                return zero_rewards(len(item.completions), f"completion {position}: {error}", bad_turns=position)
            rewards.append(reward)
            details.append(_clean(name + detail)[:MAX_DETAIL_CHARACTERS])
        return ScoringResult(True, tuple(rewards), tuple(details))

    def _score(self, item: ScoringItem, position: int, num_slow: int) -> tuple[float, str]:
        """Return reward and detail of one completion, after `num_slow` others that ran too long."""
        parts = split_turns(item.completions[position], item.runs[position] if item.runs else ())
        try:
            if num_slow >= MAX_SLOW_COMPLETIONS:
                raise RewardFailed(f"not graded: {num_slow} completions of this group ran too long")
            texts = self._turn_texts(parts)
            self._verify_replies(item.index, parts, texts)
        except RewardFailed as error:
            if not parts.given:
                raise
            raise TurnMismatch(f"what it was given can't be what the environment says: {error}") from error
        if item.finishes[position : position + 1] == ("stop",) and self._next_reply(item.index, parts, texts):
            raise TurnMismatch(f"it ends after turn {len(texts)}, and the environment has more to say")
        if self._prompts.has_reward_code and item.index < SETS_FROM:  # not in an extra evaluation set
            return 0.0, ""
        if len(texts) == 1:
            texts = [self._with_marked_thoughts(item, texts[0])]
        return self._environment.reward(item.index, texts)

    def _with_marked_thoughts(self, item: ScoringItem, text: str) -> str:
        """A grader that skips thoughts looks for <think>, even where the prompt has opened the thought."""
        skips_thoughts = getattr(self._environment.member(item.index), "skips_thoughts", False)
        if not (skips_thoughts and self._prompts.keeps_special_tokens):
            return text
        if self._thoughts is None:
            before = self._tokenizer.decode_with_tags(item.prompt_ids[-16:])
        else:
            before = self._thoughts.translate(self._tokenizer.decode_with_tags(item.prompt_ids[-64:]))
            text = self._thoughts.translate(text)
        return THINK_OPEN + text if before.rstrip().endswith(THINK_OPEN) else text

    def _turn_texts(self, parts: TurnTokens) -> list[str]:
        return self._guard(lambda: list(map(self.text, parts.drawn)))

    def _next_reply(self, index: int, parts: TurnTokens, texts: Sequence[str]) -> tuple[int, ...]:
        """Return what the environment gives after these turns; () if the conversation is over."""
        if len(texts) >= self._rules.max_turns:
            return ()
        return self._encode_reply(self._environment.respond(index, texts), parts, len(texts))

    def _verify_replies(self, index: int, parts: TurnTokens, texts: Sequence[str]) -> None:
        """Raises TurnMismatch if a completion holds other replies than the environment gives."""
        responses = self._environment.responses(index, texts[: len(parts.given)])
        for turn, reply_ids in enumerate(parts.given, 1):
            if turn >= self._rules.max_turns or self._encode_reply(next(responses), parts, turn) != reply_ids:
                raise TurnMismatch(f"what it was given after turn {turn} is not what the environment says")

    def _encode_reply(self, response: str | None, parts: TurnTokens, turn: int) -> tuple[int, ...]:
        """Return the tokens of a response after `turn` turns; () if it ends the conversation or is too long."""
        if response is None or len(response) > CHARACTERS_A_TOKEN * self._rules.max_given_tokens:
            return ()
        try:
            reply_ids = tuple(self._tokenizer.encode_turn(_clean(response), parts.drawn[turn - 1][-1]))
        except ConfigError as error:
            raise RewardFailed(f"the model can't read what the environment said: {error}") from error
        if not reply_ids:
            raise RewardFailed("the environment said nothing; None ends a conversation")
        num_before = sum(map(len, parts.given[: turn - 1]))
        return reply_ids if num_before + len(reply_ids) <= self._rules.max_given_tokens else ()

    def _bad_finish(self, item: ScoringItem) -> int:
        """Return the first completion that goes on after a stop string, or wrongly claims to end with one; -1 if none."""
        if self._stops is None:
            return -1
        for position, (token_ids, reason) in enumerate(zip(item.completions, item.finishes, strict=False)):
            *before, last = split_turns(token_ids, item.runs[position] if item.runs else ()).drawn
            ends = [*((turn, "stop") for turn in before), (last, reason)]
            if not all(self._stops.matches_finish_reason(turn, how) for turn, how in ends):
                return position
        return -1


def _clean(text: str) -> str:
    """Replace lone surrogates, which UTF-8 can't hold."""
    return text.encode("utf-8", "replace").decode("utf-8")
