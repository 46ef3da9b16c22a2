"""Convert groups to padded tensors, and split these into micro-batches.

Invariants: a token's staleness is that of the version that sampled it; tokens over the recipe's staleness are masked, and
so are those that the environment gave between turns; a completion whose parts contradict each other is left out, never its
group; every row is in one micro-batch.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy
import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.records import Completion, Hash
from p2prl.step_records import REWARD_REACH, StepInput
from p2prl.trainer.packing import packed_micro_batches
from p2prl.trainer.shared_prompt import cheaper_micro_batches

# A row shorter than this share of its micro-batch's longest starts a new one, once that has enough tokens.
_MIN_FILL = 0.75
_MIN_MICRO_BATCH_TOKENS = 2048


@dataclass(frozen=True)
class Rows:
    """B completions as padded tensors.

    `ids` [B, T] has prompt and completion, padded on the right. The batch's tensors [B, A] cover only the completion. A row
    is live if it has an unmasked token.
    """

    ids: Tensor
    prompt_length: Tensor  # long [B]
    length: Tensor  # long [B], prompt and completion
    temperature: Tensor  # float [B]
    batch: Batch
    num_dropped: int  # This many completions were left out because they contradict themselves.
    images: dict[int, tuple[Hash, ...]] = field(default_factory=dict)  # of each group that has some

    def images_of(self, picked: Tensor) -> tuple[Hash, ...]:
        """Return the images of a micro-batch, which all its rows share."""
        return self.images.get(int(self.batch.group[picked[0]]), ()) if self.images else ()

    def by_images(self) -> list[Rows]:
        """Split the rows into those that may share a micro-batch: a group with images, or all those without."""
        if not self.images:
            return [self]
        group = self.batch.group
        has_images = torch.isin(group, torch.tensor([*self.images]))
        with_images = group[has_images & self.batch.live].unique()
        return [self.only(~has_images), *(self.only(group == name) for name in with_images)]

    def only(self, chosen: Tensor) -> Rows:
        """Return the rows without the completions that are not `chosen` (bool [B]); statistics are still those of all."""
        return replace(self, batch=replace(self.batch, mask=self.batch.mask & chosen[:, None]))

    def micro_batches(self, budget: int, shares_prompts: bool = False) -> list[Tensor]:
        """Return the numbers of the live rows (long [N]), at most `budget` padded tokens at a time."""
        live = self.batch.live.nonzero().flatten()
        group, prompt, length = (
            column[live].tolist() for column in (self.batch.group, self.prompt_length, self.length)
        )
        batches = micro_batches(length, budget)
        if shares_prompts:
            batches = cheaper_micro_batches(batches, budget, group, prompt, length)
        return [live[numbers] for numbers in batches]

    def packed_micro_batches(self, budget: int) -> list[Tensor]:
        """Return the numbers of the live rows (long [N]), at most `budget` distinct tokens at a time."""
        live = self.batch.live.nonzero().flatten()
        rows = zip(self.ids[live].tolist(), self.length[live].tolist(), strict=True)
        inputs = [ids[: length - 1] for ids, length in rows]  # The last token is only predicted.
        return [live[numbers] for numbers in packed_micro_batches(inputs, budget)]

    def group_batches(self, budget: int, enough: int) -> list[list[Tensor]]:
        """Return micro-batches of whole groups. A group with `enough` tokens gets one to itself.

        A group that is larger than the budget has several pieces, about equally large.
        """
        live = self.batch.live.nonzero().flatten()
        length = self.length[live]
        group = self.batch.group[live]
        members = [(group == name).nonzero().flatten() for name in group.unique()]
        longest = [int(length[rows].max()) for rows in members]
        batches = []
        for numbers in micro_batches(longest, min(budget, enough), [len(rows) for rows in members]):
            rows = torch.cat([members[number] for number in numbers])
            pieces = [live[rows]]
            if len(rows) * longest[numbers[0]] > budget:
                cut = micro_batches(length[rows].tolist(), budget)
                even = micro_batches(
                    length[rows].tolist(), min(budget, -(-len(rows) // len(cut)) * longest[numbers[0]])
                )
                pieces = [live[rows[piece]] for piece in min(even, cut, key=len)]
            batches.append(pieces)
        return batches


def collate(step: StepInput, max_age: int) -> Rows:
    rows = []
    ages = []
    for number, (group, version_ages) in enumerate(zip(step.groups, step.ages, strict=True)):
        for trajectory in group.trajectories:
            completion = trajectory.completion
            token_ages = _token_ages(completion, version_ages)
            if token_ages is not None and len(completion.logprobs) == 4 * len(token_ages) and group.prompt_ids:
                rows.append((number, group, trajectory))
                ages.append(token_ages)
    prompts = [len(group.prompt_ids) for _, group, _ in rows]
    lengths = [len(group.prompt_ids) + len(trajectory.completion.token_ids) for _, group, trajectory in rows]
    longest = max(map(len, ages), default=1)
    # numpy is faster than torch for many short rows.
    ids = numpy.zeros((len(rows), max(lengths, default=1)), numpy.int64)
    mask = numpy.zeros((len(rows), longest), numpy.bool_)
    age = numpy.zeros((len(rows), longest), numpy.int64)
    behavior = numpy.zeros((len(rows), longest), numpy.float32)
    for row, (_, group, trajectory) in enumerate(rows):
        completion = trajectory.completion
        num = len(ages[row])
        sampled = [segment.drawn for segment in completion.segments for _ in range(segment.num_tokens)]
        ids[row, : lengths[row]] = [*group.prompt_ids, *completion.token_ids]
        age[row, :num] = ages[row]
        mask[row, :num] = sampled
        behavior[row, :num] = numpy.frombuffer(completion.logprobs, "<f4")
    batch = Batch(
        group=torch.tensor([number for number, _, _ in rows], dtype=torch.long),
        mask=torch.from_numpy(mask & (age <= max_age)),
        behavior_logp=torch.from_numpy(behavior),
        reward=_scaled([trajectory.reward for _, _, trajectory in rows], step),
        age=torch.from_numpy(age),
        step=step.parent.step,
        mean_reward=step.mean_reward,  # pyright: ignore[reportArgumentType]
        is_truncated=torch.tensor([each.completion.finish_reason == "length" for _, _, each in rows], dtype=torch.bool),
    )
    return Rows(
        ids=torch.from_numpy(ids),
        prompt_length=torch.tensor(prompts, dtype=torch.long),
        length=torch.tensor(lengths, dtype=torch.long),
        temperature=torch.tensor([group.sampling.temperature for _, group, _ in rows], dtype=torch.float32),
        batch=batch.prepare(),
        num_dropped=sum(len(group.trajectories) for group in step.groups) - len(rows),
        images={
            number: step.images[group.prompt_index]
            for number, group in enumerate(step.groups)
            # `learner/oversized.py` leaves a single token of a prompt.
            if step.images.get(group.prompt_index) and len(group.prompt_ids) > 1
        },
    )


def _scaled(rewards: Sequence[float], step: StepInput) -> Tensor:
    low, high = step.reward_range
    scaled = torch.tensor([(reward - low) / (high - low) for reward in rewards], dtype=torch.float32)
    return scaled.clamp(-REWARD_REACH, 1 + REWARD_REACH)


def micro_batches(length: Sequence[int], budget: int, size: Sequence[int] = ()) -> list[list[int]]:
    """Return micro-batches of row numbers, sorted by length, with at most `budget` padded tokens each.

    A longer row is alone in its batch. `size`: how many rows each number stands for, if they must stay together.
    """
    batches: list[list[int]] = []
    longest = num_rows = 0
    for row in sorted(range(len(length)), key=lambda row: (-length[row], row)):
        added = size[row] if size else 1
        full = (num_rows + added) * longest > budget
        uneven = length[row] < _MIN_FILL * longest and num_rows * longest >= _MIN_MICRO_BATCH_TOKENS
        if not batches or full or uneven:
            longest = max(length[row], 1)
            num_rows = 0
            batches.append([])
        batches[-1].append(row)
        num_rows += added
    return batches


def _token_ages(completion: Completion, version_ages: Sequence[int]) -> list[int] | None:
    """Return the staleness of each token; None for segments that don't fit the tokens."""
    segments = completion.segments
    if sum(segment.num_tokens for segment in segments) != len(completion.token_ids):
        return None
    if any(segment.version >= len(version_ages) for segment in segments):
        return None
    return [version_ages[segment.version] for segment in segments for _ in range(segment.num_tokens)]
