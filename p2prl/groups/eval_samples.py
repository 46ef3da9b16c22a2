"""Keeps the completions of evaluated versions for the first held-out prompts, so that people can read two side by side.

At most MAX_VERSIONS files are kept, spread over the whole run, always with the first, the newest and the warm start.
They contain texts and not signed groups: a peer could replay those to a learner, which would blame their worker for using
prompts that it was not assigned.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.display import (
    DecodedCompletion,
    DecodedGroup,
    PromptTexts,
    TrainedSample,
    Turn,
    cut_middle,
    decode_completions,
    readable,
    with_endings,
)
from p2prl.errors import P2prlError, PeerError
from p2prl.groups.episodes.records import receipt_of
from p2prl.network.transport import MAX_ITEM_BYTES
from p2prl.recipe import Recipe
from p2prl.records import Group, Name, PeerId, Version, Wire
from p2prl.runtime import codec

MAX_VERSIONS = 64
MAX_PROMPTS = 8
MAX_COMPLETIONS = 16
KEPT_COMPLETIONS = 4  # of a group, so that a file stays within MAX_BYTES
MAX_CHARACTERS = 4000  # of a prompt, or of all turns of a completion
MAX_BYTES = MAX_ITEM_BYTES


class Evaluated(Wire, frozen=True):
    """One node's completions under one version. `at` is unix seconds."""

    version: Version
    worker: PeerId
    name: Name
    at: Annotated[float, Meta(ge=0, le=2**40)]
    groups: Annotated[tuple[DecodedGroup, ...], Meta(max_length=MAX_PROMPTS)]

    def written(self) -> list[TrainedSample]:
        """Return the groups that can be shown."""
        origin = str(self.version), self.version.step, self.worker, self.name, self.at
        groups = (group for group in self.groups if 0 < len(group.answers) <= MAX_COMPLETIONS)
        means = (
            (sum(completion.reward for completion in group.answers) / len(group.answers), group) for group in groups
        )
        return [TrainedSample(*origin, mean, group) for mean, group in means if math.isfinite(mean)]


async def keep_evaluated(
    context: NodeContext,
    environment: EnvironmentPort,
    version: Version,
    groups: Sequence[Group],
    prompts: Mapping[int, str],
    endings: Mapping[int, Sequence[str]],
) -> None:
    """Keep the texts of an evaluation's first groups. `prompts` and `endings` are by prompt index. Raises OSError."""
    by_index = {group.prompt_index: group for group in groups}
    # The policy's turns, and the environment's replies between them.
    max_characters = MAX_CHARACTERS // (2 * context.recipe.environment.max_turns - 1)
    shown = []
    for index in sorted(by_index)[:MAX_PROMPTS]:
        group = await shown_group(environment, by_index[index], max_characters, prompts[index], endings.get(index, ()))
        shown.append(msgspec.structs.replace(group, answers=group.answers[:KEPT_COMPLETIONS]))
    await asyncio.to_thread(
        write_evaluated,
        context.home.evaluated,
        Evaluated(version, context.me, context.name, context.unix(), tuple(shown)),
        context.recipe.warm_start_step,
    )


def write_evaluated(folder: Path, evaluated: Evaluated, kept_step: int = 0) -> None:
    """Write a version's file. Over the limit, delete the one whose neighbours are closest to each other."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    (folder / str(evaluated.version.step)).write_bytes(codec.encode(evaluated))
    if len(steps := _steps(folder)) > MAX_VERSIONS:
        inner = (index for index in range(1, len(steps) - 1) if steps[index] != kept_step)
        index = min(inner, key=lambda index: steps[index + 1] - steps[index - 1])
        (folder / str(steps[index])).unlink()


def forget_evaluated(folder: Path, last_step: int) -> None:
    """Delete the files of the versions after `last_step`, which were taken back."""
    for step in _steps(folder):
        if step > last_step:
            (folder / str(step)).unlink(missing_ok=True)


def read_evaluated(folder: Path, step: int) -> Evaluated | None:
    """Return the completions of the version nearest to `step`."""
    for nearest in sorted(_steps(folder), key=lambda saved_step: abs(saved_step - step)):
        try:
            return codec.decode((folder / str(nearest)).read_bytes(), Evaluated, limit=MAX_BYTES)
        except OSError, PeerError:  # half written, or just deleted
            continue
    return None


def paired_groups(
    recipe: Recipe, first: Evaluated | None, second: Evaluated | None, task: str = ""
) -> list[TrainedSample]:
    """Return the groups of two versions in turns, for each prompt that both have and that contains `task`."""
    if first is None or second is None or first.version == second.version:
        return []
    others = {(group.shown.index, group.shown.prompt): group for group in second.written()}
    wanted = (group for group in first.written() if task.casefold() in group.shown.prompt.casefold())
    pairs = [(group, other) for group in wanted if (other := others.get((group.shown.index, group.shown.prompt)))]
    return [msgspec.structs.replace(group, shown=readable(group.shown, recipe)) for pair in pairs for group in pair]


def _steps(folder: Path) -> list[int]:
    return sorted(int(path.name) for path in folder.glob("*") if path.name.isdecimal())


async def shown_group(
    environment: PromptTexts, group: Group, max_characters: int, prompt: str = "", endings: Sequence[str] = ()
) -> DecodedGroup:
    """Return the texts of a group, each cut to `max_characters`, or why there are none."""
    try:
        if group.receipt:
            receipt = receipt_of(group)
            prompt = receipt.prompt_text
            endings = receipt.endings
        prompt = prompt or await environment.prompt_text(group)
        completions = await decode_completions(environment, group.trajectories, group.versions)
    except P2prlError as error:
        return DecodedGroup(group.prompt_index, "", error=str(error))
    return DecodedGroup(
        group.prompt_index,
        cut_middle(prompt, max_characters),
        tuple(_cut(completion, max_characters) for completion in with_endings(completions, endings)),
    )


def _cut(completion: DecodedCompletion, max_characters: int) -> DecodedCompletion:
    return msgspec.structs.replace(
        completion, turns=tuple(_cut_turn(turn, max_characters) for turn in completion.turns)
    )


def _cut_turn(turn: Turn, max_characters: int) -> Turn:
    text = cut_middle(turn.text, max_characters)
    return turn if text == turn.text else Turn(text, turn.drawn)
