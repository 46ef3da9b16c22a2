"""Log-probs of the completions' tokens under the policy in training, under a proximal policy before it, and under version 0.

Version 0 is the base model, and age is staleness in versions. Shapes: B completions of at most A tokens, N of them in a
micro-batch.

Invariant: at ages 0 and 1 the interpolated proximal policy is the sampler.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch
from p2prl.trainer.collate import Rows
from p2prl.trainer.micro_batches import MicroBatch, own_micro_batches
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.old_weights import swapped_weights
from p2prl.trainer.packing import SharedPrefix


@dataclass(frozen=True)
class TokenLogprobs:
    logp: Tensor  # [N, A]
    entropy: Tensor  # [N, A]


def run_micro_batch(policy: Policy, rows: Rows, micro_batch: MicroBatch) -> tuple[Batch, TokenLogprobs]:
    batch = rows.batch.split(micro_batch.picked)
    return batch, token_logprobs(policy, rows, batch, micro_batch.picked, micro_batch.prefix)


def token_logprobs(
    policy: Policy, rows: Rows, batch: Batch, picked: Tensor, prefix: SharedPrefix | None = None
) -> TokenLogprobs:
    """`batch` is the part of `rows.batch` with the rows `picked` (long [N]). The result is on the batch's device.

    A batch is best left on the host. An objective then costs a GPU one transfer, however many numbers it reads.
    """
    ids = rows.ids[picked]
    at = batch.mask.nonzero(as_tuple=True)
    row, offset = (each.cpu() for each in at)
    position = rows.prompt_length[picked][row] + offset
    states = policy.completion_states(ids, row, position, prefix, rows.images_of(picked))
    tokens = Tokens(ids[row, position], rows.temperature[picked][row], row, len(ids)).to(policy.device)
    chosen, entropy = torch.stack(policy.head.logprobs(states, tokens)).to(batch.mask.device)
    empty = torch.zeros_like(batch.mask, dtype=torch.float32)
    return TokenLogprobs(empty.index_put(at, chosen), empty.index_put(at, entropy.detach()))


def interpolate_prox(batch: Batch, logp: Tensor) -> Batch:
    """Add the proximal policy that A-3PO interpolates by staleness (arXiv 2512.06547), from the policy's logp [B, A].

    log prox = q / d + (1 - 1/d) p, d = max(staleness, 1).
    """
    share = 1 / batch.age.clamp(min=1).to(logp.dtype)
    q = torch.where(batch.mask, batch.behavior_logp, 0.0)
    p = torch.where(batch.mask, logp.detach(), 0.0)
    return replace(batch, prox_logp=share * q + (1 - share) * p)


def recompute_prox(policy: Policy, rows: Rows, budget: int) -> Rows:
    """Add the parent's log-probs as proximal policy, in micro-batches of at most `budget` padded tokens.

    The whole batch gets them before it is split, so that m2po can rank all of its tokens.
    """
    return replace(rows, batch=replace(rows.batch, prox_logp=all_logprobs(policy, rows, budget)).prepare())


def with_base(policy: Policy, rows: Rows, budget: int) -> Rows:
    """Add the log-probs of the KL penalty's reference. The backup of the weights takes half the memory of a gradient."""
    base = None if policy.adapters else policy.bases  # With LoRA, zero adapters give the base model.
    with swapped_weights(policy, policy.device) as load_weights:
        load_weights(policy.reference or base)
        return replace(rows, batch=replace(rows.batch, base_logp=all_logprobs(policy, rows, budget)))


def all_logprobs(policy: Policy, rows: Rows, budget: int) -> Tensor:
    """Return the log-probs [B, A] of all rows, on the CPU."""
    return all_token_logprobs(policy, rows, budget).logp


@torch.no_grad()
def all_token_logprobs(policy: Policy, rows: Rows, budget: int) -> TokenLogprobs:
    """Return the log-probs and entropies [B, A] of all rows, on the CPU."""
    values = torch.zeros((2, *rows.batch.mask.shape))
    for micro_batch in own_micro_batches(policy, rows, budget):
        _, tokens = run_micro_batch(policy, rows, micro_batch)
        if micro_batch.is_real:
            values[:, micro_batch.picked] = torch.stack([tokens.logp, tokens.entropy])
    return TokenLogprobs(*torch.stack(policy.ranks.all_gather(values)).sum(0))
