"""The gradient of an objective that needs score norms before it can weigh its answers (VCPO's baseline).

In: a batch of whole groups, a function that runs some of its rows. Out: log-probs, loss and metrics; the loss's gradient
is added to `.grad` of the policy's parameters.

The loss is computed on log-probs cut from the model. Where its gradient there is one number for each answer, the weight
of the answer's score, `ScorePass.gradient` takes that. Otherwise, and for a group too large for one pass (norms piece by
piece), an ordinary pass follows.

Invariant: the gradient is that of the objective itself with the exact norms, whatever the pieces.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2prl.learner.logprobs import TokenLogprobs
from p2prl.learner.score_norms import ScoreNorms
from p2prl.objectives.batch import Batch
from p2prl.objectives.objective import Loss

Run = Callable[[Tensor], TokenLogprobs]  # of rows of the batch (long [N]), with a graph


def scored_step(
    norms: ScoreNorms, run: Run, batch: Batch, sizes: Sequence[int], loss_of: Callable[[Batch, Tensor], Loss]
) -> tuple[TokenLogprobs, Loss]:
    """`sizes`: how many rows of the batch are run at a time; they add up to all."""
    pieces = torch.arange(len(batch.reward)).split(list(sizes))
    norm = torch.zeros(len(batch.reward), device=batch.reward.device)
    logp = torch.zeros(batch.mask.shape, device=norm.device)
    entropy = torch.zeros_like(logp)

    def logprobs(rows: Tensor) -> Tensor:
        tokens = run(rows)
        entropy[rows] = tokens.entropy
        return tokens.logp

    done = None
    for rows in pieces:
        done = None  # free one piece before the next is run
        done = norms.run(lambda rows=rows: logprobs(rows))
        norm[rows], logp[rows] = done.norms.to(norm.dtype), done.logp.to(logp.dtype)

    leaf = logp.clone().requires_grad_()
    loss, metrics = loss_of(replace(batch, score_norm=norm, entropy=entropy), leaf)
    loss.backward()
    assert leaf.grad is not None and done is not None
    weight = leaf.grad.sum(1) / batch.length
    is_per_answer = torch.allclose(leaf.grad, weight[:, None] * batch.mask, rtol=1e-4, atol=0.0)
    if len(pieces) == 1 and is_per_answer:
        done.gradient(weight)
    else:
        done = None
        for rows in pieces:
            (run(rows).logp * leaf.grad[rows]).sum().backward()
    return TokenLogprobs(logp, entropy), (loss.detach(), metrics)
