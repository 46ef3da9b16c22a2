"""Encode demonstrations as the episodes that a worker would have sampled, and find those with a test prompt.

One that breaks a limit of the recipe is left out, and never truncated: the model would learn to stop in mid-sentence.
"""

import contextlib
import itertools
import json
from collections.abc import Iterator, Sequence
from functools import cached_property

import msgspec

from p2prl.data.chats import Turn
from p2prl.data.demonstrations import Demonstration, task_of
from p2prl.data.prompt_template import Message, with_preamble
from p2prl.environments.conversation import TurnRules
from p2prl.environments.isolation.limits import Guard, Guarded, RewardFailed
from p2prl.environments.messages import DemonstrationRules, EncodedDemonstration
from p2prl.environments.mixture import Mixture, period_of
from p2prl.environments.protocol import HELD_OUT_FROM, Environment
from p2prl.errors import ConfigError
from p2prl.models.chat.tokenizer import FolderTokenizer, Tokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.chat.tool_messages import uses_tools
from p2prl.models.chat.turns import TurnEncoder, UnusableTurn
from p2prl.models.stop_strings import StopStrings
from p2prl.step_records import Episode

IS_TEST_PROMPT = "have a prompt of the test set"
HAS_UNTRAINED_TURNS = "have several replies, of which only the last is trained, since the task has one turn"
MAX_INDEXED = 100_000  # training prompts, among which a demonstration's own row is looked for
NUM_COMPARED = 16  # training prompts, whose common system message a demonstration gets
# An agent's prompt has a test task if it quotes that: anywhere, or for a shorter one between spaces.
MIN_QUOTED = 16
MIN_QUOTED_AS_WORDS = 4


class TaskIndex:
    """The tasks of an environment's prompts, by `task_of`."""

    def __init__(self, environment: Environment, guard: Guard) -> None:
        self._environment = environment
        self._guard = guard
        self._generated: dict[int, str] = {}

    def _read(self, environment: Environment, indices: Sequence[int]) -> Iterator[tuple[int, list[Message]]]:
        guarded = Guarded(environment, self._guard)
        for index in indices:
            with contextlib.suppress(RewardFailed, ConfigError):
                yield index, guarded.messages(index)

    @cached_property
    def training(self) -> dict[str, int]:
        """The index of each training prompt of a data set."""
        count = min(period_of(self._environment) or 0, MAX_INDEXED)
        return {task_of(messages): index for index, messages in self._read(self._environment, range(count))}

    @cached_property
    def shared_system(self) -> list[Message]:
        firsts = [messages[0] for _, messages in self._read(self._environment, range(NUM_COMPARED))]
        is_shared = firsts and firsts[0]["role"] == "system" and firsts.count(firsts[0]) == len(firsts)
        return firsts[:1] if is_shared else []

    @cached_property
    def _test_rows(self) -> set[str]:
        environment = self._environment
        members = (*environment.members, *environment.sets) if isinstance(environment, Mixture) else (environment,)
        sizes = ((member, getattr(member, "num_held_out", None) or 0) for member in members)
        rows = (self._read(member, range(HELD_OUT_FROM, HELD_OUT_FROM + size)) for member, size in sizes)
        return {task_of(messages) for _, messages in itertools.chain.from_iterable(rows)}

    def held_out(self, evaluated: Sequence[int]) -> set[str]:
        """Return all test rows, and the `evaluated` prompts of generators. A task that is also trained on is not held out."""
        new = [index for index in evaluated if index not in self._generated]
        self._generated |= {index: task_of(messages) for index, messages in self._read(self._environment, new)}
        return {*self._test_rows, *self._generated.values()} - self.training.keys()


class DemonstrationEncoder:
    def __init__(
        self,
        tasks: TaskIndex,
        tokenizer: Tokenizer,
        tool_format: ToolFormat | None,
        turns: TurnRules,
        preamble: Sequence[Message],
    ) -> None:
        self._tasks = tasks
        self._tokenizer = tokenizer
        self._tool_format = tool_format
        self._turns = turns
        self._preamble = preamble
        is_folder = isinstance(tokenizer, FolderTokenizer) and tool_format is not None
        self._turn_encoder = TurnEncoder(tokenizer, tool_format) if is_folder else None  # pyright: ignore[reportArgumentType]

    def encode_all(self, lines: Sequence[bytes], rules: DemonstrationRules) -> Iterator[EncodedDemonstration]:
        held_out = self._tasks.held_out(rules.evaluated)
        quoted = [task for task in held_out if len(task) >= MIN_QUOTED_AS_WORDS and rules.rewrites_prompts]
        quotable = [task if len(task) >= MIN_QUOTED else f" {task} " for task in quoted]
        tools = json.loads(rules.tools_json)
        stops = StopStrings(rules.stop, self._tokenizer.decode, self._tokenizer.stop_ids)
        for line in lines:
            given = msgspec.json.decode(line, type=Demonstration)
            demonstration = given.as_one_turn() if self._turns.max_turns == 1 else given
            task = task_of(demonstration.prompt)
            questions = [task_of([turn]) for turn in (*given.prompt, *given.completion) if turn["role"] == "user"]
            is_quoted = any(each in f" {task} " for each in quotable)
            if is_quoted or not held_out.isdisjoint((task, task_of(given.prompt), *questions)):
                yield EncodedDemonstration(fault=IS_TEST_PROMPT)
                continue
            try:
                episode = self._encode(demonstration, rules, stops)
                doubt = (
                    HAS_UNTRAINED_TURNS
                    if demonstration.completion != given.completion
                    else _doubt_of_calls(given, tools)
                )
                yield EncodedDemonstration(episode, self._tasks.training.get(task), doubt=doubt)
            except UnusableTurn as error:
                yield EncodedDemonstration(fault=str(error))
            except ConfigError as error:
                yield EncodedDemonstration(fault=f"can't be read: {error}")

    def _encode(self, demonstration: Demonstration, rules: DemonstrationRules, stops: StopStrings) -> Episode:
        tools = _offered(demonstration.tools, json.loads(rules.tools_json))
        prompt_ids = self._prompt(demonstration.prompt, tools, rules)
        is_begun = demonstration.prompt[-1]["role"] == "assistant"
        parts: list[list[int]] = []
        for is_own, grouped in itertools.groupby(demonstration.completion, lambda turn: turn["role"] == "assistant"):
            turns = list(grouped)
            if is_own:
                before = parts[-1] if parts else prompt_ids
                parts.append(self._turn(turns[0], before, tools, stops, is_begun=is_begun and not parts))
            else:
                parts.append(self._reply(turns, parts[-1][-1], rules))
        if len(parts[-1]) == rules.max_new_tokens + 1 and parts[-1][-1] in self._tokenizer.stop_ids:
            parts[-1].pop()  # Generation ends before the end token, as with a label of one token.
        self._check_lengths(len(prompt_ids), parts, rules)
        return Episode(tuple(prompt_ids), tuple(map(tuple, parts)))

    def _prompt(self, prompt: list[Turn], tools: list[Turn], rules: DemonstrationRules) -> list[int]:
        system = json.loads(rules.agent_system_json) if rules.agent_system_json else self._tasks.shared_system
        messages = prompt if prompt[0]["role"] == "system" else [*system, *prompt]
        if not rules.agent_system_json:
            messages = with_preamble(self._preamble, messages)
        if rules.has_tools and self._tool_format is not None:
            return self._tool_format.encode_prompt(messages, tools)
        if tools:
            messages = [*messages[:-1], messages[-1] | {"tools": tools}]
        is_chat = len(messages) > 1 or uses_tools(messages)
        return self._tokenizer.encode_prompt(messages if is_chat else messages[0]["content"])

    def _turn(
        self, message: Turn, before: list[int], tools: list[Turn], stops: StopStrings, *, is_begun: bool
    ) -> list[int]:
        tokenizer = self._tokenizer
        if self._turn_encoder is None:
            token_ids = tokenizer.encode_prompt(message["content"])
            end = tokenizer.stop_ids[0]
        else:
            token_ids, end = self._turn_encoder.encode(message, before, tools, is_begun=is_begun)
        text = tokenizer.decode(token_ids)
        if any(string in text for string in stops.strings):
            if stops.cut(text).rstrip() != text.rstrip():
                raise UnusableTurn("go on after a stop string; shorten them, or change sampling.stop")
            lengths = range(1, len(token_ids) + 1)
            return token_ids[: next((num for num in lengths if stops.complete(token_ids[:num])), len(token_ids))]
        if end is None:
            raise UnusableTurn(
                "can't end, since generation does not stop where the chat template ends a turn; set model.end_tokens"
            )
        return [*token_ids, end]

    def _reply(self, messages: list[Turn], last: int, rules: DemonstrationRules) -> list[int]:
        if rules.has_tools and self._tool_format is not None:
            return self._tool_format.encode_results(messages, last)
        return self._tokenizer.encode_turn("\n\n".join(message["content"] for message in messages), last)

    def _check_lengths(self, prompt_length: int, parts: list[list[int]], rules: DemonstrationRules) -> None:
        limits = {
            "sampling.max_new_tokens": (max(map(len, parts[::2])), rules.max_new_tokens),
            "environment.max_turns": (len(parts[::2]), self._turns.max_turns),
            "environment.max_given_tokens": (sum(map(len, parts[1::2])), self._turns.max_given_tokens),
        }
        for key, (length, limit) in limits.items():
            if length > limit:
                raise UnusableTurn(f"are longer than {key} = {limit} allows; raise that, or shorten them")
        if prompt_length + sum(map(len, parts)) > rules.context:
            raise UnusableTurn(f"don't fit into the model's context of {rules.context:,} tokens; shorten them")


def _offered(own: list[Turn], recipes: list[Turn]) -> list[Turn]:
    """Workers see the recipe's schemas, so a row keeps its own only if it has other tools."""
    names = {tool["function"]["name"] for tool in recipes}
    return recipes if all(tool["function"]["name"] in names for tool in own) else own


def _doubt_of_calls(demonstration: Demonstration, recipes: list[Turn]) -> str:
    """A call that fails may be meant, to show how to recover from it, so its row is kept."""
    offered = (tool["function"] for tool in _offered(demonstration.tools, recipes))
    required = {tool["name"]: tool.get("parameters", {}).get("required", ()) for tool in offered}
    calls = (call["function"] for turn in demonstration.completion for call in turn.get("tool_calls", ()))
    for call in calls if required else ():
        if call["name"] not in required:
            return f"call {call['name']}, which is not among the tools; correct that unless it is meant"
        if lacking := [name for name in required[call["name"]] if name not in call["arguments"]]:
            return f"call {call['name']} without {' and '.join(lacking)}; correct that unless it is meant"
    return ""
