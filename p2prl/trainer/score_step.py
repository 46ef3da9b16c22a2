"""The gradient of an objective that needs score norms before it can weigh its completions (VCPO's baseline).

The loss is computed on log-probs cut from the model. Where its gradient there is one number for each completion, the weight
of the completion's score, `ScorePass.gradient` takes that. Otherwise an ordinary pass follows. A group too large for one
pass gets its norms piece by piece, and then an ordinary pass for each piece but the one that is still there. The caller
runs the ordinary passes after all batches, so that gradients are added in one order on any number of GPUs.

Invariant: the gradient is that of the objective itself with the exact norms, whatever the pieces.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.objectives.objective import Loss
from p2prl.trainer.logprobs import TokenLogprobs
from p2prl.trainer.model.score_norms import ScoreNorms

Run = Callable[[Tensor], TokenLogprobs]  # of rows of the batch (long [N]), with a graph
Pass = tuple[Tensor, Tensor]  # rows (long [N]), and the loss's gradient at their log-probs [N, A]


def scored_step(
    norms: ScoreNorms,
    run: Run,
    batch: Batch,
    sizes: Sequence[int],
    loss_of: Callable[[Batch, Tensor], Loss],
    counts: bool = True,
) -> tuple[TokenLogprobs, Loss, list[Pass]]:
    """`sizes`: how many rows of the batch are run at a time; they add up to all. `counts`: else the gradient is 0."""
    ranks = norms.shards.ranks
    pieces = torch.arange(len(batch.reward)).split(list(sizes))
    idle = [pieces[-1][:1]] * (
        max(ranks.all_gather(len(pieces))) - len(pieces)
    )  # while other processes have more pieces
    norm = torch.zeros(len(batch.reward), device=batch.reward.device)
    logp = torch.zeros(batch.mask.shape, device=norm.device)
    entropy = torch.zeros_like(logp)

    def logprobs(rows: Tensor) -> Tensor:
        tokens = run(rows)
        entropy[rows] = tokens.entropy
        return tokens.logp

    done = None
    for rows in (*idle, *reversed(pieces)):  # the first piece, with the longest rows, stays
        done = None  # free one piece before the next is run
        done = norms.run(lambda rows=rows: logprobs(rows))
        norm[rows] = done.norms.to(norm.dtype)
        logp[rows] = done.logp.to(logp.dtype)

    leaf = logp.clone().requires_grad_()
    with ranks.agreeing():
        loss, metrics = loss_of(replace(batch, score_norm=norm, entropy=entropy), leaf)
        (loss * counts).backward()
    assert leaf.grad is not None and done is not None
    weight = leaf.grad.sum(1) / batch.length
    is_per_completion = torch.allclose(leaf.grad, weight[:, None] * batch.mask, rtol=1e-4, atol=0.0)
    if any(ranks.all_gather(is_per_completion and counts)):
        done.gradient(weight[pieces[0]] * is_per_completion)
    left = [(rows, leaf.grad[rows].cpu()) for rows in pieces[is_per_completion:] if counts]
    return TokenLogprobs(logp, entropy), (loss.detach(), metrics), left
