"""Messages between the daemon and its environment process, as frames of `pipes.py`; they never leave the machine.

The process sends `Ready` once, then one reply per request, in order.
"""

import json
from collections.abc import Sequence
from typing import Any

import msgspec

from p2prl.environments.conversation import turn_lengths
from p2prl.records import Completion, Group, Hash, Pixels, Prompt
from p2prl.step_records import Episode


class ScoringItem(msgspec.Struct, frozen=True, array_like=True):
    """A group whose prompt tokens are to be verified, and whose completions are to be scored.

    `finishes`: the finish reasons, checked if the recipe has stop strings or turns; () skips the check. `runs`: each
    completion's lengths of alternating policy and environment turns; () if all have one turn.
    """

    index: int
    prompt_ids: tuple[int, ...]
    completions: tuple[tuple[int, ...], ...]
    finishes: tuple[str, ...] = ()
    runs: tuple[tuple[int, ...], ...] = ()
    step: int = 0  # `trainer_state.global_step` for reward code


def scoring_item(prompt: Prompt, completions: Sequence[Completion], step: int = 0) -> ScoringItem:
    token_ids = tuple(completion.token_ids for completion in completions)
    finishes = tuple(completion.finish_reason for completion in completions)
    runs = tuple(turn_lengths(completion.segments) for completion in completions)
    return ScoringItem(
        index=prompt.index, prompt_ids=prompt.token_ids, completions=token_ids, finishes=finishes, runs=runs, step=step
    )


def scoring_item_of(group: Group) -> ScoringItem:
    completions = [trajectory.completion for trajectory in group.trajectories]
    return scoring_item(Prompt(group.prompt_index, "", group.prompt_ids), completions)


class ScoringResult(msgspec.Struct, frozen=True, array_like=True):
    """Has a reward and a detail for each completion, even if the prompt is wrong.

    `bad_finish` is the index of the first completion with a wrong finish reason, and `bad_turns` of the first whose
    environment turns don't match; -1 if there is none. `too_slow`: scoring exceeded its time limit.
    """

    prompt_ok: bool
    rewards: tuple[float, ...]
    details: tuple[str, ...]
    bad_finish: int = -1
    bad_turns: int = -1
    too_slow: bool = False
    by_function: tuple[dict[str, float | None], ...] = ()  # of each completion, where reward code has scored it
    unscored: tuple[int, ...] = ()  # completions that reward code gave no reward of their own

    @property
    def refused(self) -> bool:
        """Whether receivers refuse the group, whatever its rewards."""
        return self.bad_finish >= 0 or self.bad_turns >= 0 or self.too_slow


class TurnItem(msgspec.Struct, frozen=True, array_like=True):
    """A conversation that awaits the environment's next reply."""

    index: int
    token_ids: tuple[int, ...]
    runs: tuple[int, ...]


class RewardInput(msgspec.Struct, frozen=True):
    """A group as reward functions get it. The row's columns are JSON, whose integers may be larger than msgpack's."""

    messages: tuple[dict[str, Any], ...]
    columns_json: str
    completions: tuple[str, ...]
    completion_ids: tuple[tuple[int, ...], ...]
    step: int = 0
    chats_json: str = "[]"  # each completion as a list of messages, where it has more than its text
    num_rows: int | None = None  # that are trained on; None for a generator or a mixture
    is_padded: bool = True  # Reward functions get a smaller group filled up with copies.
    tools_json: str = "[]"  # the schemas that the row itself offers
    images: tuple[Pixels, ...] = ()  # that the marks in the messages and columns name


class Opening(msgspec.Struct, frozen=True):
    """What an environment's reset adds to the prompt at `index`: its text, and the schemas of its tools."""

    index: int
    observation: str
    tools_json: str
    messages_json: str = ""  # an agent's first request, which replaces the prompt

    def added_to(self, messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        if self.messages_json:
            return json.loads(self.messages_json)
        *earlier, last = messages
        return [*earlier, last | {"content": last["content"] + self.observation}]


class TurnToRead(msgspec.Struct, frozen=True):
    token_ids: tuple[int, ...]
    before: tuple[int, ...]  # the prompt, or the last reply
    tools_json: str


class ReadTurn(msgspec.Struct, frozen=True):
    message_json: str
    is_malformed: bool = False  # it has a call that can't be read


class ToolResults(msgspec.Struct, frozen=True):
    messages: tuple[dict[str, str], ...]
    last: int  # the token that ended the turn with their calls


class Preview(msgspec.Struct, frozen=True):
    """The first prompt with its chat template, its reference, and warnings about overlong prompts."""

    prompt: str
    reference: str
    too_long: tuple[str, ...] = ()  # prompts, which workers skip


class DemonstrationRules(msgspec.Struct, frozen=True):
    """What the process needs for demonstrations, beyond its `Spec`."""

    max_new_tokens: int
    context: int
    stop: tuple[str, ...] = ()
    evaluated: tuple[int, ...] = ()  # the test prompts of environments that generate theirs
    has_tools: bool = False
    tools_json: str = "[]"  # the schemas of the recipe's tools
    rewrites_prompts: bool = False  # An environment or an agent makes the prompt of a row.
    agent_system_json: str = ""  # With an agent, this lists its system message, if it has one.
    with_texts: bool = False


class EncodedDemonstration(msgspec.Struct, frozen=True):
    """`index` is that of the training prompt with the same task. Without an `episode`, `fault` says why.

    `doubts` say what was changed or may be wrong in a row that is trained on. `texts` are the episode's prompt and parts,
    if they were asked for. `row` is the number of the row in the founder's file.
    """

    episode: Episode | None = None
    index: int | None = None
    fault: str = ""
    doubts: tuple[str, ...] = ()
    texts: tuple[str, ...] = ()
    row: int = 0


class Request(msgspec.Struct, frozen=True):
    id: int
    indices: tuple[int, ...] = ()  # of prompts to build
    groups: tuple[ScoringItem, ...] = ()
    turns: tuple[TurnItem, ...] = ()
    parts: tuple[tuple[int, ...], ...] = ()  # alternating policy and environment turns, to decode
    to_score: tuple[ScoringItem, ...] = ()  # groups to convert to `RewardInput`s
    preview: tuple[int, int] | None = None  # the model's context, and the most tokens of a completion
    openings: tuple[Opening, ...] = ()  # answered in `prompts`
    verbatim: tuple[tuple[int, ...], ...] = ()  # to decode with every special token; answered in `texts`
    prompt_ids: tuple[tuple[int, ...], ...] = ()  # to decode without the chat template; answered in `texts`
    references: tuple[int, ...] = ()  # The reference answers of these prompts come in `texts`.
    to_read: tuple[TurnToRead, ...] = ()
    to_encode: tuple[ToolResults, ...] = ()  # answered in `given`
    demonstrations: tuple[tuple[bytes, ...], DemonstrationRules] | None = None  # lines of their file
    pixels: tuple[Hash, ...] = ()
    pictures: tuple[str, ...] = ()  # names of images, to encode as PNG


class Result(msgspec.Struct, frozen=True, tag=True):
    id: int
    prompts: tuple[Prompt, ...] = ()
    results: tuple[ScoringResult, ...] = ()
    given: tuple[tuple[int, ...], ...] = ()  # the environment's reply to each of `turns`; () ends the conversation
    texts: tuple[str, ...] = ()
    reward_inputs: tuple[RewardInput, ...] = ()
    preview: Preview | None = None
    read: tuple[ReadTurn, ...] = ()
    demonstrations: tuple[EncodedDemonstration, ...] = ()
    pixels: tuple[Pixels, ...] = ()
    pictures: tuple[bytes, ...] = ()


class Ready(msgspec.Struct, frozen=True, tag=True):
    tokenizer_hash: Hash
    environment_version: str
    num_prompts: int | None
    stop_ids: tuple[int, ...]
    pad_id: int
    period: int | None = None  # after how many indices the training prompts repeat; None for a generator or a mixture
    num_held_out: int | None = None  # None: the environment generates its prompts


class Failed(msgspec.Struct, frozen=True, tag=True):
    """Request `id` can't be answered. With id -1 the process can't start, and this is its last message."""

    message: str
    id: int = -1


Reply = Ready | Result | Failed
