"""The gradient of groups that are too large for a micro-batch, under an objective that needs a whole group's log-probs.

Such a group first gets its log-probs from forward passes without a graph. The loss's gradient at those log-probs is then
sent back through the model piece by piece. A single rank keeps the graph of one piece, which so runs only once.

With LoRA, the longest completions run only once too. The rest of the group mostly just scales a completion's gradient. So
each is sent back at once, with the sampler's log-probs in place of those that are still unknown. Its gradient is small, and
is kept until the true factor is known. If the true gradient turns out to be no multiple of it, the completion runs again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.objectives.objective import Loss
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import TokenLogprobs, all_token_logprobs, run_micro_batch
from p2prl.trainer.micro_batches import MicroBatch, each_group, pieces_of, runs_prompts_apart, split_groups
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.score_step import Pass

LossOf = Callable[[Batch, Tensor], Loss]
BatchLoss = tuple[Batch, TokenLogprobs, Loss]
MIN_TOKENS_ALONE = 128  # A shorter completion is not worth a pass of its own.
KEPT_BYTES_PER_TOKEN = 2**18  # of a micro-batch, for kept gradients; about a tenth of its activations


class _Guess(NamedTuple):
    """A guessed gradient at a completion's log-probs, and what it gives the trained weights and the prompt's keys."""

    grad_logp: Tensor  # [1, A]
    gradients: Sequence[Tensor]

    def factor_for(self, grad_logp: Tensor) -> float | None:
        """Return the multiple of the guess that the true gradient is, if any."""
        factor = float((grad_logp * self.grad_logp).double().sum() / self.grad_logp.double().square().sum())
        return factor if torch.allclose(grad_logp, factor * self.grad_logp, rtol=1e-4, atol=0.0) else None


def backward_oversized(
    policy: Policy, rows: Rows, budget: int, loss_of: LossOf, *, may_guess: bool
) -> Iterator[BatchLoss]:
    """Add the groups' gradients to the policy's, and yield each one's loss. All ranks get the same losses.

    `may_guess`: whether the rest of a group is likely to only scale a completion's gradient.
    """
    if runs_prompts_apart(policy, rows):
        for pieces in split_groups(policy, rows, budget):
            leaves = [*policy.trained, *(pieces[0].prefix.leaves if pieces[0].prefix else ())]
            num_kept = KEPT_BYTES_PER_TOKEN * budget // sum(leaf.nbytes for leaf in leaves)
            alone, together = _choose_alone(policy, rows, pieces, budget, num_kept if may_guess else 0)
            yield _backward_group(policy, rows, alone, together, leaves, loss_of)
    elif rows.batch.live.any():
        known = all_token_logprobs(policy, rows, budget)
        grad_logp = torch.zeros_like(known.logp)
        for in_group in each_group(rows):
            tokens = TokenLogprobs(known.logp[in_group].requires_grad_(), known.entropy[in_group])
            batch = replace(rows.batch.split(in_group.nonzero().flatten()), entropy=tokens.entropy)
            loss = loss_of(batch, tokens.logp)
            grad_logp[in_group] = torch.autograd.grad(loss[0], tokens.logp)[0]
            yield batch, tokens, loss
        backward_passes(policy, rows, [(picked, grad_logp[picked]) for picked in policy.micro_batches(rows, budget)])


def backward_passes(policy: Policy, rows: Rows, passes: Sequence[Pass]) -> None:
    """Run micro-batches whose gradient at the log-probs is known."""
    for (picked, grad_logp), is_real in policy.ranks.distribute(passes):
        _, tokens = run_micro_batch(policy, rows, MicroBatch(picked))
        tokens.logp.backward(grad_logp * is_real)


def _choose_alone(
    policy: Policy, rows: Rows, pieces: list[MicroBatch], budget: int, most: int
) -> tuple[list[MicroBatch], list[MicroBatch]]:
    """Take the longest completions out of a group, until the others fit one piece. Return those, and the pieces left."""
    prefix = pieces[0].prefix
    picked = torch.cat([piece.picked for piece in pieces])
    is_left = torch.zeros_like(rows.batch.live).index_fill_(0, picked, True)
    alone: list[MicroBatch] = []
    for row in picked[rows.length[picked].argsort(descending=True, stable=True)][:most]:
        if len(pieces) == 1 or rows.length[row] - rows.prompt_length[row] < MIN_TOKENS_ALONE:
            break
        alone.append(MicroBatch(row[None], prefix=prefix))
        is_left[row] = False
        pieces = [MicroBatch(each, prefix=prefix) for each in pieces_of(policy, rows.only(is_left), budget)]
    return alone, pieces


def _backward_group(
    policy: Policy,
    rows: Rows,
    alone: Sequence[MicroBatch],
    together: Sequence[MicroBatch],
    leaves: Sequence[Tensor],
    loss_of: LossOf,
) -> BatchLoss:
    *others, largest = sorted(together, key=lambda piece: int(rows.batch.mask[piece.picked].sum()))
    pieces = [*alone, *others, largest]
    group = rows.batch.split(torch.cat([piece.picked for piece in pieces]))
    places = torch.arange(len(group.mask)).split([len(piece.picked) for piece in pieces])
    known = TokenLogprobs(torch.where(group.mask, group.behavior_logp, 0.0), torch.zeros(group.mask.shape))

    def run(number: int) -> Tensor:
        tokens = run_micro_batch(policy, rows, pieces[number])[1]
        known.logp[places[number]] = tokens.logp.detach()
        known.entropy[places[number]] = tokens.entropy
        return tokens.logp

    def loss_and_gradient() -> tuple[Loss, Tensor]:
        logp = known.logp.clone().requires_grad_()
        loss = loss_of(replace(group, entropy=known.entropy), logp)
        return loss, torch.autograd.grad(loss[0], logp)[0]

    def guess(number: int) -> _Guess:
        logp = run(number)
        grad_logp = loss_and_gradient()[1][places[number]]
        return _Guess(grad_logp, torch.autograd.grad(logp, leaves, grad_logp, materialize_grads=True))

    guesses = [guess(number) for number in range(len(alone))]
    with torch.no_grad():
        for number in range(len(alone), len(pieces) - 1):
            run(number)
    last_logp = run(-1)
    loss, grad_logp = loss_and_gradient()
    last_logp.backward(grad_logp[places[-1]])
    for number, place in enumerate(places[:-1]):
        if number < len(guesses) and (factor := guesses[number].factor_for(grad_logp[place])) is not None:
            _add_gradients(leaves, guesses[number].gradients, factor)
        elif grad_logp[place].any():
            run(number).backward(grad_logp[place])
    return replace(group, entropy=known.entropy), known, loss


def _add_gradients(leaves: Sequence[Tensor], gradients: Sequence[Tensor], factor: float) -> None:
    """Tensors of one dtype are added in one call."""
    by_dtype = defaultdict[torch.dtype, list[tuple[Tensor, Tensor]]](list)
    for leaf, gradient in zip(leaves, gradients, strict=True):
        leaf.grad = torch.zeros_like(leaf) if leaf.grad is None else leaf.grad
        by_dtype[gradient.dtype].append((leaf.grad, gradient))
    for pairs in by_dtype.values():
        totals, added = zip(*pairs, strict=True)
        torch._foreach_add_(totals, added, alpha=factor)  # pyright: ignore[reportPrivateImportUsage]
