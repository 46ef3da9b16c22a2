"""The order in which a step's rows run, so that each prompt runs once.

Groups that fit into a micro-batch stay together. A larger group runs its prompt first, and all of its micro-batches attend
to that. Several ranks run a group's micro-batches on different GPUs, so there each of them runs the prompt itself.
"""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from p2prl.trainer.collate import Rows
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.packing import SharedPrefix

MIN_PROMPT = 16  # A prompt with fewer tokens is not worth a pass of its own.
MIN_ROOM = 1 / 8  # If a prompt alone fills the budget, its completions get this share of its length on top.


class MicroBatch(NamedTuple):
    picked: Tensor  # long [N], row indices
    is_real: bool = True  # A dummy only keeps the ranks in step.
    prefix: SharedPrefix | None = None


def own_micro_batches(policy: Policy, rows: Rows, budget: int) -> Iterator[MicroBatch]:
    """Yield this rank's micro-batches. Any backward pass of one must have run before the next is taken."""
    if runs_prompts_apart(policy, rows):
        whole, oversized = split_by_group(policy, rows, budget)
        yield from map(MicroBatch, whole)
        for pieces in split_groups(policy, oversized, budget):
            yield from pieces
    else:
        yield from (MicroBatch(*each) for each in policy.ranks.distribute(policy.micro_batches(rows, budget)))


def runs_prompts_apart(policy: Policy, rows: Rows) -> bool:
    has_long_prompt = bool((rows.prompt_length >= MIN_PROMPT).any())
    return has_long_prompt and policy.ranks.count == 1 and policy.shares_prompts and policy.packs_sequences


def split_groups(policy: Policy, rows: Rows, budget: int) -> Iterator[list[MicroBatch]]:
    """Yield each group's micro-batches, between the forward and the backward pass of its prompt."""
    for in_group in each_group(rows):
        length = int(rows.prompt_length[in_group][0])
        pieces = pieces_of(policy, rows.only(in_group), budget)
        prefix = None
        if len(pieces) > 1 and length >= MIN_PROMPT:
            images = policy.encode(rows.images_of(pieces[0]))
            ids = rows.ids[pieces[0][0], : length - 1].tolist()
            with policy.computing():  # The last token stays with the completions, since it predicts their first.
                prefix = SharedPrefix(policy.module, ids, policy.device, images)
        yield [MicroBatch(picked, prefix=prefix) for picked in pieces]
        if prefix is not None:
            prefix.finish()


def pieces_of(policy: Policy, group: Rows, budget: int) -> list[Tensor]:
    """Split the live rows of one group."""
    prompt_length = int(group.prompt_length[group.batch.live].max())
    return policy.micro_batches(group, max(budget, int(prompt_length * (1 + MIN_ROOM))))


def split_by_group(policy: Policy, rows: Rows, budget: int) -> tuple[list[Tensor], Rows]:
    """Return micro-batches of whole groups, and the rows of the groups that are too large for one."""
    batches: list[Tensor] = []
    is_oversized = torch.zeros_like(rows.batch.live)
    in_last_batch = torch.zeros_like(is_oversized)
    if len(all_at_once := policy.micro_batches(rows, budget)) <= 1:
        return all_at_once, rows.only(is_oversized)
    for in_group in each_group(rows):
        alone = policy.micro_batches(rows.only(in_group), budget)
        if len(alone) > 1:
            is_oversized |= in_group
        elif batches and len(joined := policy.micro_batches(rows.only(in_last_batch | in_group), budget)) == 1:
            batches[-1] = joined[0]
            in_last_batch |= in_group
        else:
            batches += alone
            in_last_batch = in_group
    return batches, rows.only(is_oversized)


def each_group(rows: Rows) -> Iterator[Tensor]:
    """Yield the live rows of each group, as bool [B]."""
    live = rows.batch.live
    for name in rows.batch.group[live].unique():
        yield live & (rows.batch.group == name)
