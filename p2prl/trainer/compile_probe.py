"""Compile a policy's layers, and keep them so if they compute what plain transformers computes on the same device."""

import contextlib

import torch
from torch import Tensor

from p2prl.errors import LearnerError
from p2prl.models.compiling import can_compile
from p2prl.models.quantised import QuantisedWeight
from p2prl.runtime.failure import is_out_of_memory
from p2prl.trainer.model.compiled_layers import compiled, decoder_layers
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy

# The compiler tunes its kernels for the first size that it sees, so the probe is as long as a small micro-batch.
PROMPT_TOKENS = 40
COMPLETION_TOKENS = 321
NUM_COMPLETIONS = 3
# Both passes round to bfloat16, in different places.
MAX_LOGPROB_GAP = 0.1  # in the mean
MAX_GRADIENT_GAP = 0.25  # as a share of the norm


def may_compile(policy: Policy) -> bool:
    """Only LoRA in bfloat16 on one GPU: the compiler would keep 4-bit matrices widened, and round full gradients."""
    has_wide_base = not any(isinstance(adapter.base, QuantisedWeight) for adapter in policy.adapters.values())
    is_plain_lora = bool(policy.adapters) and has_wide_base and policy.ranks.count == 1
    packs = policy.packs_sequences and policy.shares_prompts
    return is_plain_lora and packs and policy.compute == "bfloat16" and can_compile(policy.work_device)


def compile_layers(policy: Policy) -> str:
    """Return why the layers stay uncompiled, or "". The policy must be on its compute device."""
    if not (layers := decoder_layers(policy.module)):
        return ""
    try:
        with policy.checkpointing() if policy.may_checkpoint else contextlib.nullcontext(), compiled(layers):
            plain_logp, plain_gradient = _measure(policy, packs=False)
            logp, gradient = _measure(policy, packs=True)
            if not (gap := float((logp - plain_logp).abs().mean())) <= MAX_LOGPROB_GAP:
                raise LearnerError(f"log-probs differ by {gap:.2g}")
            if not (gradient - plain_gradient).norm() <= MAX_GRADIENT_GAP * plain_gradient.norm():
                raise LearnerError("the gradient differs")
    except Exception as error:  # Model code and the compiler raise errors of every kind.
        if isinstance(error, torch.AcceleratorError):
            raise
        cause = "memory ran out" if is_out_of_memory(error) else f"{type(error).__name__}: {str(error)[:300]}"
        return f"steps are slower, since compiled layers fail the probe: {cause}"
    return ""


@torch.enable_grad()
def _measure(policy: Policy, *, packs: bool) -> tuple[Tensor, Tensor]:
    """Return the log-probs of arbitrary completions to one prompt, and the gradient of their sum."""
    shape = (NUM_COMPLETIONS, PROMPT_TOKENS + COMPLETION_TOKENS)
    ids = torch.randint(min(policy.vocab_size, 1000), shape, generator=torch.Generator().manual_seed(0))
    ids[:, :PROMPT_TOKENS] = ids[0, :PROMPT_TOKENS].clone()
    rows, positions = (torch.arange(shape[1]).expand(shape) >= PROMPT_TOKENS).nonzero(as_tuple=True)
    tokens = Tokens(ids[rows, positions], torch.ones(len(rows)), rows, NUM_COMPLETIONS).to(policy.device)
    policy.shares_prompts = packs
    try:
        logp, _ = policy.head.logprobs(policy.completion_states(ids, rows, positions), tokens)
    finally:
        policy.shares_prompts = True
    gradients = torch.autograd.grad(logp.sum(), policy.trained, materialize_grads=True)
    return logp.detach(), torch.cat([gradient.flatten() for gradient in gradients])
