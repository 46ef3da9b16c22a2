"""Encode demonstrations as the episodes that a worker would have sampled, and find those with a test prompt.

One that breaks a limit of the recipe is left out, and never truncated: the model would learn to stop in mid-sentence.
"""

import contextlib
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import msgspec

from p2prl.data.chats import THOUGHT, UNTRAINED, Turn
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
from p2prl.models.chat.turns import CONTEXT_TOKENS, TurnEncoder, UnusableTurn, text_after
from p2prl.models.images.marks import ImageMark, images_of, marks_in
from p2prl.models.stop_strings import StopStrings
from p2prl.step_records import Episode

IS_TEST_PROMPT = "have a prompt of the test set"
HAS_TEST_IMAGE = "have an image that only the test set has"
MAX_INDEXED = 100_000  # training prompts, among which a demonstration's own row is looked for
NUM_COMPARED = 16  # prompts of a generator, with which the demonstrations' are compared
# An agent's prompt has a test task if it quotes that: anywhere, or for a shorter one between spaces.
MIN_QUOTED = 16
MIN_QUOTED_AS_WORDS = 4
_TAG = re.compile(r"<[^\s<>]+>")
_CHAT_MARK = re.compile(
    r"<\|(?:im_start|start_header_id|start|user|assistant)\|>|\[/INST\]|<start_of_turn>|<\uff5cUser\uff5c>"
)


class TrainingPrompts(NamedTuple):
    indices: dict[str, int]  # of each task of a data set
    systems: set[str]  # "" stands for a prompt without a system message
    offer_tools: bool
    first_question: str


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
    def training(self) -> TrainingPrompts:
        count = min(period_of(self._environment) or 0, MAX_INDEXED)
        indices: dict[str, int] = {}
        systems: set[str] = set()
        offers: set[bool] = set()
        question = ""
        for index, messages in self._read(self._environment, range(count or NUM_COMPARED)):
            if count:
                indices[task_of(messages)] = index
            systems.add(_system_of(messages))
            offers.add("tools" in messages[-1])
            question = question or messages[-1]["content"]
        return TrainingPrompts(indices, systems, offer_tools=offers == {True}, first_question=question)

    def system_for(self, prompt: Sequence[Turn]) -> str | None:
        """Return the system message that workers see with this prompt; "" for none, and None if that is not known."""
        training = self.training
        if _system_of(prompt) in training.systems:
            return _system_of(prompt)
        if len(training.systems) == 1:
            return next(iter(training.systems))
        index = training.indices.get(task_of(prompt))
        rows = self._read(self._environment, () if index is None or _system_of(prompt) else [index])
        return next((_system_of(messages) for _, messages in rows), None)

    @cached_property
    def _test_rows(self) -> set[str]:
        environment = self._environment
        members = (*environment.members, *environment.sets) if isinstance(environment, Mixture) else (environment,)
        sizes = ((member, getattr(member, "num_held_out", None) or 0) for member in members)
        rows = (self._read(member, range(HELD_OUT_FROM, HELD_OUT_FROM + size)) for member, size in sizes)
        return {task_of(messages) for _, messages in itertools.chain.from_iterable(rows)}

    @cached_property
    def test_images(self) -> set[ImageMark]:
        tested, trained = ({*marks_in(" ".join(tasks))} for tasks in (self._test_rows, self.training.indices))
        return tested - trained

    def held_out(self, evaluated: Sequence[int]) -> set[str]:
        """Return all test rows, and the `evaluated` prompts of generators. A task that is also trained on is not held out."""
        new = [index for index in evaluated if index not in self._generated]
        self._generated |= {index: task_of(messages) for index, messages in self._read(self._environment, new)}
        return {*self._test_rows, *self._generated.values()} - self.training.indices.keys()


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
        self._template = tokenizer.template if isinstance(tokenizer, FolderTokenizer) else None
        is_folder = isinstance(tokenizer, FolderTokenizer) and tool_format is not None
        self._turn_encoder = TurnEncoder(tokenizer, tool_format) if is_folder else None  # pyright: ignore[reportArgumentType]

    def encode_all(self, lines: Sequence[bytes], rules: DemonstrationRules) -> Iterator[EncodedDemonstration]:
        held_out = self._tasks.held_out(rules.evaluated)
        quotable = [
            task if len(task) >= MIN_QUOTED else f" {task} " for task in held_out if len(task) >= MIN_QUOTED_AS_WORDS
        ]
        stops = StopStrings(rules.stop, self._tokenizer.decode, self._tokenizer.stop_ids)
        for line in lines:
            given = msgspec.json.decode(line, type=Demonstration)
            tasks = given.tasks
            task = tasks[-1 if self._turns.max_turns == 1 else 0]
            questions = [task_of([turn]) for turn in (*given.prompt, *given.completion) if turn["role"] == "user"]
            may_quote = rules.rewrites_prompts or self._has_chat_template(given.prompt[-1]["content"])
            words = f" {task} {_TAG.sub(' ', task)} " if may_quote else ""
            is_quoted = may_quote and any(each in words for each in quotable)
            if is_quoted or not held_out.isdisjoint((*tasks, *questions)):
                yield EncodedDemonstration(fault=IS_TEST_PROMPT)
                continue
            if (marks := images_of((*given.prompt, *given.completion))) and not self._tasks.test_images.isdisjoint(
                marks
            ):
                yield EncodedDemonstration(fault=HAS_TEST_IMAGE)
                continue
            try:
                episode, doubts = self._encode_most(given, rules, stops)
            except UnusableTurn as error:
                yield EncodedDemonstration(fault=str(error))
            except ConfigError as error:
                yield EncodedDemonstration(fault=f"can't be read: {error}")
            else:
                doubts += _doubts_of_calls(given, json.loads(rules.tools_json))
                yield EncodedDemonstration(
                    episode=episode,
                    index=self._tasks.training.indices.get(task),
                    doubts=tuple(dict.fromkeys(doubts)),
                    texts=self._texts(episode) if rules.with_texts else (),
                )

    def _texts(self, episode: Episode) -> tuple[str, ...]:
        pieces = itertools.pairwise(((), episode.prompt_ids, *episode.parts))
        return tuple(text_after(self._tokenizer, before, token_ids) for before, token_ids in pieces)

    def _encode_most(
        self, given: Demonstration, rules: DemonstrationRules, stops: StopStrings
    ) -> tuple[Episode, list[str]]:
        """In a task of one turn, each reply counts by itself. So one that can't be trained may still precede the others."""
        starts = given.trained_turns if self._turns.max_turns == 1 else [0]
        lost: list[str] = []
        for start in starts[:-1]:
            try:
                episode, doubts = self._encode(given.from_turn(start), given.wording, rules, stops)
                return episode, [*lost, *doubts]
            except ConfigError as error:
                lost = lost or [f"are trained without their first replies, since some {error}"]
        episode, doubts = self._encode(given.from_turn(starts[-1]), given.wording, rules, stops)
        return episode, [*lost, *doubts]

    def _encode(
        self, demonstration: Demonstration, wording: str, rules: DemonstrationRules, stops: StopStrings
    ) -> tuple[Episode, list[str]]:
        """Return the episode, and how it differs from the row or from the workers' prompts."""
        if images_of(demonstration.completion):
            raise UnusableTurn("have an image after their first trained reply; give each image a row of its own")
        doubts: list[str] = []
        tools = _offered(demonstration.tools, json.loads(rules.tools_json))
        prompt_ids = self._prompt(demonstration.prompt, wording, tools, rules, doubts)
        is_begun = demonstration.prompt[-1]["role"] == "assistant"
        parts: list[list[int]] = []  # A reply that is not trained joins the given parts around it.
        before = prompt_ids
        for is_own, grouped in itertools.groupby(demonstration.completion, lambda turn: turn["role"] == "assistant"):
            turns = list(grouped)
            if is_own:
                token_ids = self._turn(turns[0], before, tools, stops, doubts, is_begun=is_begun and not parts)
            else:
                token_ids = self._reply(turns, before[-1])
            if (is_own and UNTRAINED not in turns[0]) or len(parts) % 2:
                parts.append([])
            parts[-1] += token_ids
            before = [*before[-CONTEXT_TOKENS:], *token_ids]
        if len(parts[-1]) == rules.max_new_tokens + 1 and parts[-1][-1] in self._tokenizer.stop_ids:
            parts[-1].pop()  # Generation ends before the end token, as with a label of one token.
        self._check_lengths(len(prompt_ids), parts, rules)
        images = tuple(mark.hash for mark in images_of(demonstration.prompt))
        return Episode(tuple(prompt_ids), tuple(map(tuple, parts)), images), doubts

    def _has_chat_template(self, text: str) -> bool:
        return self._template is not None and self._template.is_applied_to(text)

    def _prompt(
        self, prompt: list[Turn], wording: str, tools: list[Turn], rules: DemonstrationRules, doubts: list[str]
    ) -> list[int]:
        if (token_ids := self._formatted_prompt(prompt, wording, doubts)) is not None:
            return token_ids
        messages = self._with_system(prompt, rules, doubts)
        if rules.has_tools and self._tool_format is not None:
            return self._tool_format.encode_prompt(messages, tools)
        if tools:
            messages = [*messages[:-1], messages[-1] | {"tools": tools}]
        elif self._tasks.training.offer_tools:
            doubts.append("offer no tools, although the task's prompts do; add the column tools")
        is_chat = len(messages) > 1 or uses_tools(messages)
        return self._tokenizer.encode_prompt(messages if is_chat else messages[0]["content"])

    def _formatted_prompt(self, prompt: list[Turn], wording: str, doubts: list[str]) -> list[int] | None:
        """Apply the chat template exactly once where either this prompt or the task's have it already; else None."""
        tokenizer = self._tokenizer
        if not isinstance(tokenizer, FolderTokenizer) or self._template is None:
            return None
        text = prompt[-1]["content"] if prompt[-1]["role"] == "user" else ""
        is_formatted = self._has_chat_template(text)
        if tokenizer.keeps_text:
            lacks_it = (
                len(prompt) == 1 and not is_formatted and self._has_chat_template(self._tasks.training.first_question)
            )
            return tokenizer.encode_plain(self._template.render(prompt)) if lacks_it else None
        if not is_formatted:
            if _CHAT_MARK.search(text):
                doubts.append("have another model's chat template within their prompt; remove it")
            return None
        if wording or len(prompt) > 1 or not self._has_chat_template(text[-CONTEXT_TOKENS:]):
            raise UnusableTurn("have the chat template within their prompt, and would get it twice; remove it")
        doubts.append(
            "have the chat template already, so their prompt is taken as it is, without the task's system message"
        )
        return tokenizer.encode_plain(text)

    def _with_system(self, prompt: list[Turn], rules: DemonstrationRules, doubts: list[str]) -> list[Turn]:
        """Give the prompt the system message and few-shot turns that workers see."""
        own = _system_of(prompt)
        if rules.agent_system_json:  # An agent may write another one for each task.
            wanted = _system_of(json.loads(rules.agent_system_json))
            if own and own != wanted:
                doubts.append("keep their system message, although the agent's first episode has another or none")
            return prompt if own or not wanted else [{"role": "system", "content": wanted}, *prompt]
        wanted = _system_of(self._preamble) or self._tasks.system_for(prompt)
        if wanted and wanted != own:
            prompt = [{"role": "system", "content": wanted}, *prompt[prompt[0]["role"] == "system" :]]
            if own:
                doubts.append("get the task's system message in place of their own, since workers see that one")
        elif own and wanted == "":
            doubts.append("have a system message, and the task has none. To give workers one too, add --system")
        elif not own and wanted is None:
            doubts.append("have no system message, although each of the task's prompts has one; add the column system")
        return with_preamble(self._preamble, prompt)

    def _turn(
        self,
        message: Turn,
        before: list[int],
        tools: list[Turn],
        stops: StopStrings,
        doubts: list[str],
        *,
        is_begun: bool,
    ) -> list[int]:
        tokenizer = self._tokenizer
        is_trained = UNTRAINED not in message
        if self._turn_encoder is None:
            token_ids = tokenizer.encode_prompt(message["content"])
            end = tokenizer.stop_ids[0]
            if message.keys() & {THOUGHT, "tool_calls"}:
                doubts.append("lose their thoughts and calls, which the built-in model can't write")
        else:
            token_ids, end, changes = self._turn_encoder.encode(
                message, before, tools, is_begun=is_begun, is_trained=is_trained
            )
            doubts += changes
        text = tokenizer.decode(token_ids) if stops.strings and is_trained else ""
        if any(string in text for string in stops.strings):
            if stops.cut(text).rstrip() != text.rstrip():
                raise UnusableTurn("go on after a stop string; shorten them, or change sampling.stop")
            lengths = range(1, len(token_ids) + 1)
            return token_ids[: next((num for num in lengths if stops.complete(token_ids[:num])), len(token_ids))]
        if end is None and not is_trained:
            return token_ids
        if end is None:
            raise UnusableTurn(
                "can't end, since generation does not stop where the chat template ends a turn; set model.end_tokens"
            )
        return [*token_ids, end]

    def _reply(self, messages: list[Turn], last: int) -> list[int]:
        if self._tool_format is not None:
            return self._tool_format.encode_results(messages, last)
        return self._tokenizer.encode_turn("\n\n".join(message["content"] for message in messages), last)

    def _check_lengths(self, prompt_length: int, parts: list[list[int]], rules: DemonstrationRules) -> None:
        limits = {"sampling.max_new_tokens": (max(map(len, parts[::2])), rules.max_new_tokens)}
        if self._turns.max_turns > 1:
            limits["environment.max_turns"] = len(parts[::2]), self._turns.max_turns
            limits["environment.max_given_tokens"] = sum(map(len, parts[1::2])), self._turns.max_given_tokens
        for key, (length, limit) in limits.items():
            if length > limit:
                raise UnusableTurn(f"are longer than {key} = {limit} allows; raise that, or shorten them")
        if prompt_length + sum(map(len, parts)) > rules.context:
            raise UnusableTurn(f"don't fit into the model's context of {rules.context:,} tokens; shorten them")


def _system_of(messages: Sequence[Turn]) -> str:
    return messages[0]["content"] if messages and messages[0]["role"] == "system" else ""


def _offered(own: list[Turn], recipes: list[Turn]) -> list[Turn]:
    """Workers see the recipe's schemas, so a row keeps its own only if it has other tools."""
    names = {tool["function"]["name"] for tool in recipes}
    return recipes if all(tool["function"]["name"] in names for tool in own) else own


def _doubts_of_calls(demonstration: Demonstration, recipes: list[Turn]) -> Iterator[str]:
    """A call that fails may be meant, to show how to recover from it, so its row is kept."""
    offered = _offered(demonstration.tools, recipes)
    if recipes and offered is not recipes:
        yield "offer their own tools, since they have some that the recipe lacks"
    required = {
        tool["function"]["name"]: tool["function"].get("parameters", {}).get("required", ()) for tool in offered
    }
    turns = (demonstration.completion[number] for number in demonstration.trained_turns)
    calls = (call["function"] for turn in turns for call in turn.get("tool_calls", ()))
    for call in calls if required else ():
        if call["name"] not in required:
            yield f"call {call['name']}, which is not among the tools; correct that unless it is meant"
        elif lacking := [name for name in required[call["name"]] if name not in call["arguments"]]:
            yield f"call {call['name']} without {' and '.join(lacking)}; correct that unless it is meant"
