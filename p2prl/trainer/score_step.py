"""The gradient of an objective that needs per-completion gradient norms ("score norms") first, as VCPO's baseline does.

The loss is computed on detached log-probs. If its gradient is constant within each completion, `ScorePass.gradient` uses
those constants as weights. Otherwise an ordinary forward and backward pass follows. A group too large for one micro-batch
gets its norms piece by piece, and then an ordinary pass for every piece but the one still in memory. The caller runs the
ordinary passes after all batches, so that gradients are added in the same order on any number of GPUs.

The result is the objective's gradient with the exact norms, however the batch is split.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.objectives.objective import Loss
from p2prl.trainer.logprobs import TokenLogprobs
from p2prl.trainer.model.score_norms import ScoreNorms

# This returns the log-probs of some rows of the batch (long [N]), with a graph.
Run = Callable[[Tensor], TokenLogprobs]
Pass = tuple[Tensor, Tensor]  # rows (long [N]), and the loss's gradient at their log-probs [N, A]


def scored_step(
    norms: ScoreNorms,
    run: Run,
    batch: Batch,
    sizes: Sequence[int],
    loss_of: Callable[[Batch, Tensor], Loss],
    is_real: bool = True,
) -> tuple[TokenLogprobs, Loss, list[Pass]]:
    """Accumulate a batch's gradient. Return its log-probs, its loss, and the passes that the caller must still run.

    `sizes` splits the rows into pieces. Unless `is_real`, the batch only keeps this rank in sync, and its gradient is 0.
    """
    ranks = norms.shards.ranks
    pieces = torch.arange(len(batch.reward)).split(list(sizes))
    # Dummy pieces, to run while other ranks have more.
    idle = [pieces[-1][:1]] * (max(ranks.all_gather(len(pieces))) - len(pieces))
    norm = torch.zeros(len(batch.reward), device=batch.reward.device)
    logp = torch.zeros(batch.mask.shape, device=norm.device)
    entropy = torch.zeros_like(logp)

    def logprobs(rows: Tensor) -> Tensor:
        tokens = run(rows)
        entropy[rows] = tokens.entropy
        return tokens.logp

    score_pass = None
    # The first piece has the longest rows. It runs last, so that its graph is kept.
    for rows in (*idle, *reversed(pieces)):
        score_pass = None  # Free one piece before the next is run.
        score_pass = norms.run(lambda rows=rows: logprobs(rows))
        norm[rows] = score_pass.norms.to(norm.dtype)
        logp[rows] = score_pass.logp.to(logp.dtype)

    leaf = logp.clone().requires_grad_()
    with ranks.sharing_errors():
        loss, metrics = loss_of(replace(batch, score_norm=norm, entropy=entropy), leaf)
        (loss * is_real).backward()
    assert leaf.grad is not None and score_pass is not None
    weight = leaf.grad.sum(1) / batch.length
    is_per_completion = torch.allclose(leaf.grad, weight[:, None] * batch.mask, rtol=1e-4, atol=0.0)
    if any(ranks.all_gather(is_per_completion and is_real)):
        score_pass.gradient(weight[pieces[0]] * is_per_completion)
    # Without the first piece, if its gradient was added above.
    deferred = [(rows, leaf.grad[rows].cpu()) for rows in pieces[is_per_completion:] if is_real]
    return TokenLogprobs(logp, entropy), (loss.detach(), metrics), deferred
