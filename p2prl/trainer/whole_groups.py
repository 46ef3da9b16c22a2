"""The gradient of groups that are too large for a micro-batch, under an objective that needs a whole group's log-probs.

Such a group first gets its log-probs from forward passes without a graph. The loss's gradient at those log-probs is then
sent back through the model piece by piece. A single rank keeps the graph of the largest piece, which so runs only once.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.objectives.objective import Loss
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import TokenLogprobs, all_token_logprobs, run_micro_batch
from p2prl.trainer.micro_batches import MicroBatch, each_group, runs_prompts_apart, split_groups
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.score_step import Pass

LossOf = Callable[[Batch, Tensor], Loss]
BatchLoss = tuple[Batch, TokenLogprobs, Loss]


def backward_oversized(policy: Policy, rows: Rows, budget: int, loss_of: LossOf) -> Iterator[BatchLoss]:
    """Add the groups' gradients to the policy's, and yield each one's loss. All ranks get the same losses."""
    if runs_prompts_apart(policy, rows):
        for pieces in split_groups(policy, rows, budget):
            yield _backward_group(policy, rows, pieces, loss_of)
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
        tokens.logp.backward(grad_logp.to(policy.device) * is_real)


def _backward_group(policy: Policy, rows: Rows, pieces: Sequence[MicroBatch], loss_of: LossOf) -> BatchLoss:
    def run(piece: MicroBatch) -> TokenLogprobs:
        return run_micro_batch(policy, rows, piece)[1]

    *others, largest = sorted(pieces, key=lambda piece: int(rows.batch.mask[piece.picked].sum()))
    with torch.no_grad():
        known = list(map(run, others))
    parts = [*known, run(largest)]
    logp = torch.cat([part.logp.requires_grad_() for part in parts])
    tokens = TokenLogprobs(logp, torch.cat([part.entropy for part in parts]))
    picked = torch.cat([piece.picked for piece in (*others, largest)])
    batch = replace(rows.batch.split(picked).to(policy.device), entropy=tokens.entropy)
    loss = loss_of(batch, logp)
    loss[0].backward()
    for piece, part in zip(others, known, strict=True):
        run(piece).logp.backward(part.logp.grad)
    return batch, tokens, loss
