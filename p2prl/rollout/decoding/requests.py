"""Requests to the transformers engine, and the choice of the groups that join its running batch."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from p2prl.groups.prompt_assignment import Numbers
from p2prl.models import inverse_cdf
from p2prl.records import Completion, Sampling, Version
from p2prl.rollout.decoding.batch import Row
from p2prl.rollout.engine import Drawn, Images, Stamps, make_completion, numbers_of_row


class Request:
    """Some prompts to complete. `versions` and `completions` (by prompt) fill as it proceeds."""

    def __init__(self, id: int, num_prompts: int, sampling: Sampling, version: Version) -> None:
        self.id = id
        self.sampling = sampling
        self.versions = [version]
        self.completions: list[list[Completion]] = [[] for _ in range(num_prompts)]

    def result(self) -> Drawn:
        return Drawn(self.completions, tuple(self.versions))


@dataclass(eq=False)
class PendingGroup:
    """The completions of a request's prompt number `index`. They start together, and have `rows` from then on."""

    request: Request
    index: int
    prompt: Sequence[int]
    uniform: torch.Tensor  # [completions, max_new_tokens]: the random number of each token
    images: Images = ()
    rows: list[Row] = field(default_factory=list)

    @property
    def size(self) -> int:
        return self.uniform.shape[0]

    @property
    def max_length(self) -> int:
        return len(self.prompt) + self.request.sampling.max_new_tokens

    def start(self) -> list[Row]:
        self.rows = [
            Row(self.prompt, each, Stamps(self.request.versions), self.images) for each in self.uniform.numpy().tolist()
        ]
        return self.rows

    def finish(self) -> None:
        self.request.completions[self.index] = [
            make_completion(row.tokens, row.logprobs, row.stamps, row.has_stopped) for row in self.rows
        ]


def pending_groups(
    request: Request,
    prompts: Sequence[Sequence[int]],
    size: int,
    seed: int,
    numbers: Sequence[Numbers],
    images: Sequence[Images] = (),
) -> list[PendingGroup]:
    """Return the groups, shortest prompt first. They sample by `numbers` if there are any, else by `seed`."""
    shape = (len(prompts), size, request.sampling.max_new_tokens)
    if numbers:
        streams = (numbers_of_row(numbers, row, size) for row in range(len(prompts) * size))
        uniform = inverse_cdf.uniform(b"".join(stream.take(shape[2]) for stream in streams)).view(shape)
    else:
        uniform = torch.rand(shape, generator=torch.Generator().manual_seed(seed))
    groups = [
        PendingGroup(request, index, prompt, uniform[index], images[index] if images else ())
        for index, prompt in enumerate(prompts)
    ]
    return sorted(groups, key=lambda group: group.max_length)


class Room(NamedTuple):
    """The limits of a batch. Every slot of the cache is as long as the longest sequence, in whole `length_unit`s."""

    num_tokens: int
    num_rows: int
    length_unit: int
    length_ratio: float  # The lengths of a joining group and of the batch's first may differ by this factor.
    state_tokens: int = 0  # A slot's recurrent states take the room of so many tokens.

    def slot_length(self, length: int) -> int:
        return -(-length // self.length_unit) * self.length_unit

    def num_slots(self, length: int) -> int:
        return min(self.num_rows, self.num_tokens // (self.slot_length(length) + self.state_tokens))


def num_joining(running: Sequence[PendingGroup], num_rows: int, waiting: Sequence[PendingGroup], room: Room) -> int:
    """Return how many waiting groups fit beside `num_rows` unfinished rows. They join in order, so that none starves."""
    longest = max((group.max_length for group in running), default=0)
    for number, group in enumerate(waiting):
        first = (running or waiting)[0]
        longest = max(longest, group.max_length)
        num_rows += group.size
        fits = (
            num_rows <= room.num_slots(longest)
            and group.request.sampling == first.request.sampling
            and longest <= room.length_ratio * min(first.max_length, group.max_length)
        )
        if not fits and group is not first:
            return number
    return len(waiting)
