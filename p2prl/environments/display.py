"""Decodes rollout groups into records for display in the CLI and on the web page.

The text comes from peers and models, so the code that displays it must escape it.
"""

import itertools
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from p2prl.environments.conversation import turn_lengths
from p2prl.environments.messages import ScoringResult
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.records import Completion, Group, Prompt, Trajectory, Version
from p2prl.runtime.text import quote

if TYPE_CHECKING:  # the environment process loads no pydantic
    from p2prl.recipe import Recipe


class ScoredTrajectory(Trajectory, frozen=True):
    """A trajectory with the value of each reward function. Its bytes decode as a plain `Trajectory`."""

    by_function: dict[str, float | None] = {}


class Piece(msgspec.Struct, frozen=True):
    """Text that one version of the model sampled; `step` is the version's."""

    step: int
    text: str


class Turn(msgspec.Struct, frozen=True):
    """`drawn` is true for the policy's text, false for the environment's. `pieces`: where several versions sampled it."""

    text: str
    drawn: bool = True
    pieces: tuple[Piece, ...] = ()


class DecodedCompletion(msgspec.Struct, frozen=True, omit_defaults=True):
    """`num_tokens` counts the tokens that the policy sampled."""

    turns: tuple[Turn, ...]
    reward: float
    detail: str
    num_tokens: int
    finish_reason: str
    rewards: dict[str, float | None] = {}  # by function, in a swarm with reward code
    readable_text: str = ""  # to show in place of the turns, where those would mislead a person
    readable_detail: str = ""
    is_scored: bool = True  # if not, `reward` is a stand-in that gives no advantage, and `detail` says why
    ended_by: str = ""  # of an episode with tools; see `founder_code.endings`


class DecodedGroup(msgspec.Struct, frozen=True):
    """A prompt with its completions, or with the reason why there are none."""

    index: int
    prompt: str
    answers: tuple[DecodedCompletion, ...] = ()  # the completions, under the key that JSON output has
    error: str = ""

    @property
    def rewards(self) -> list[float]:
        """The rewards of the completions that were scored."""
        return [completion.reward for completion in self.answers if completion.is_scored]


def readable(shown: DecodedGroup, recipe: Recipe) -> DecodedGroup:
    """Add the usual spelling to sums of the built-in task, whose model writes the lowest digit first."""
    if recipe.environment.name != "addition":
        return shown
    return msgspec.structs.replace(shown, answers=tuple(map(_highest_digit_first, shown.answers)))


def readable_reply(text: str, recipe: Recipe) -> str:
    """Return a reply in a chat as `readable` would show it."""
    if recipe.environment.name != "addition" or not text.isdecimal() or text == text[::-1]:
        return text
    return f"{text[::-1]} (generated lowest digit first as {text})"


def with_endings(completions: Sequence[DecodedCompletion], endings: Sequence[str]) -> tuple[DecodedCompletion, ...]:
    """Only episodes with tools have `endings`, and some stored ones lack them."""
    if len(endings) != len(completions):
        return tuple(completions)
    return tuple(
        msgspec.structs.replace(each, ended_by=ending) for each, ending in zip(completions, endings, strict=True)
    )


def _highest_digit_first(completion: DecodedCompletion) -> DecodedCompletion:
    text = "".join(turn.text for turn in completion.turns)
    detail = re.sub(r"(?<=^expected )\d+", lambda number: number[0][::-1], completion.detail)
    if text.strip() != text.strip()[::-1]:
        detail += f", generated lowest digit first as {text}"
    return msgspec.structs.replace(completion, readable_text=text[::-1], readable_detail=detail)


class Texts(Protocol):
    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]: ...


class PromptTexts(Texts, Protocol):
    async def prompt_text(self, group: Group) -> str: ...


async def decode_completions(
    environment: Texts, trajectories: Sequence[Trajectory], versions: Sequence[Version] = ()
) -> tuple[DecodedCompletion, ...]:
    """Decode a group's completions in one request, plus one for each completion that several policy versions sampled."""
    parts: list[tuple[int, ...]] = []
    begins: list[int] = []
    for completion in (trajectory.completion for trajectory in trajectories):
        begins.append(len(parts))
        runs = turn_lengths(completion.segments)
        ends = itertools.accumulate(runs)
        parts += [completion.token_ids[end - length : end] for length, end in zip(runs, ends, strict=True)]
        parts += [()] * (len(runs) % 2)  # pad, so that policy turns stay at even indices
    texts = await environment.texts(parts)
    completions = tuple(map(_decoded, trajectories, (texts[begin:] for begin in begins), strict=True))
    if len(versions) < 2:
        return completions
    return tuple(
        [await _in_pieces(environment, *pair, versions) for pair in zip(completions, trajectories, strict=True)]
    )


async def _in_pieces(
    environment: Texts, completion: DecodedCompletion, trajectory: Trajectory, versions: Sequence[Version]
) -> DecodedCompletion:
    """Say which version sampled which part of the completion."""
    steps = list[tuple[int, int]]()
    parts = list[tuple[int, ...]]()
    end = 0
    turn = 0
    for segment in trajectory.completion.segments:
        begin = end
        end = end + segment.num_tokens
        # Even turns are the policy's, so a new turn begins where this segment's speaker is the other one.
        turn += segment.drawn != (turn % 2 == 0)
        if segment.drawn:
            steps.append((turn, versions[segment.version].step))
            parts += [trajectory.completion.token_ids[begin:end], ()]  # policy text goes at even indices
    if len({step for _, step in steps}) < 2:
        return completion
    texts = (await environment.texts(parts))[::2]
    pieces = [(turn, Piece(step, text)) for (turn, step), text in zip(steps, texts, strict=True)]
    return msgspec.structs.replace(
        completion,
        turns=tuple(
            msgspec.structs.replace(shown_turn, pieces=tuple(piece for turn, piece in pieces if turn == number))
            for number, shown_turn in enumerate(completion.turns)
        ),
    )


def _decoded(trajectory: Trajectory, texts: Sequence[str]) -> DecodedCompletion:
    """`texts` begins with those of the completion."""
    completion = trajectory.completion
    runs = turn_lengths(completion.segments)
    turns = tuple(Turn(text, drawn=number % 2 == 0) for number, text in enumerate(texts[: len(runs)]))
    return DecodedCompletion(
        turns=turns,
        reward=trajectory.reward,
        detail=trajectory.detail,
        num_tokens=sum(runs[::2]),
        finish_reason=completion.finish_reason,
        rewards=trajectory.by_function if isinstance(trajectory, ScoredTrajectory) else {},
    )


class TrainedSample(msgspec.Struct, frozen=True):
    """A group that the model was trained on. `version` sampled its first tokens; `at` is unix seconds, its worker's clock."""

    version: str = ""
    step: int = 0
    maker: str = ""  # the worker that generated the rollouts
    name: str = ""
    at: float = 0.0
    reward_mean: float = 0.0
    shown: DecodedGroup = DecodedGroup(0, "")


class Reading(msgspec.Struct, frozen=True):
    """The reply to a query for trained groups. `source`: the peer that they came from. `note` says what is missing."""

    source: str = ""
    note: str = ""
    groups: tuple[TrainedSample, ...] = ()


def cut_middle(text: str, max_characters: int) -> str:
    """Leave out the middle of a long text, as a completion's result mostly is at its end."""
    left_out = len(text) - max_characters
    half = max_characters // 2
    return text if left_out <= 0 else f"{text[:half]}\n[... {left_out} characters ...]\n{text[-half:]}"


def fold_repeats(text: str) -> str:
    """Shorten the hundreds of equal tokens that stand for an image."""
    return re.sub(r"(<[^<>\s]{3,30}>|\[IMG\])\1{7,}", lambda run: f"{run[1]}*{len(run[0]) // len(run[1])}", text)


def trajectories_of(completions: Sequence[Completion], result: ScoringResult) -> tuple[Trajectory, ...]:
    """Return the completions with their rewards; by function too, where reward code has scored them."""
    scored = list(zip(completions, result.rewards, result.details, strict=True))
    if not result.by_function:
        return tuple(Trajectory(*fields) for fields in scored)
    return tuple(ScoredTrajectory(*fields, values) for fields, values in zip(scored, result.by_function, strict=True))


def too_long_text(prompt: Prompt, completion_tokens: int, context: int) -> str:
    """Name a prompt that leaves no room for a completion. A test prompt's index is shown without its offset."""
    return (
        f"prompt {prompt.index % HELD_OUT_FROM} ({quote(prompt.text[:60])}) has {len(prompt.token_ids):,} tokens, which with "
        f"{completion_tokens:,} for the completion is over the context of {context:,}"
    )
