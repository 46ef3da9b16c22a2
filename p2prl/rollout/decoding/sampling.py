"""From logits to sampled tokens and their log-probs."""

from collections.abc import Sequence

import torch
from torch import Tensor

from p2prl.models import inverse_cdf
from p2prl.records import Sampling
from p2prl.rollout.decoding.decoder import to_device

CPU_LOGITS = 2**17  # A chunk of this many logits stays in the CPU's cache.
GPU_LOGITS = 2**24  # This bounds the memory of a chunk's intermediate results.


def sample(logits: Tensor, slots: Sequence[int], uniform: Tensor, sampling: Sampling) -> list[tuple[int, float]]:
    """Return a token and its log-prob from `logits[slot]` for each of `slots`, by the random numbers `uniform`.

    This is the only place where decoding waits for the device.
    """
    chunk_size = max(1, (CPU_LOGITS if logits.is_cpu else GPU_LOGITS) // logits.shape[1])
    results = []
    for chunk_slots, chunk_uniform in zip(
        to_device(slots, logits.device).split(chunk_size), uniform.split(chunk_size), strict=True
    ):
        logprobs = filtered_logprobs(logits.index_select(0, chunk_slots), sampling)
        tokens = inverse_cdf.sample(logprobs, chunk_uniform)
        # A float32 holds token ids below 2**24 exactly.
        results.append(torch.cat([tokens.float(), logprobs.gather(1, tokens)], 1))
    return [(int(token), logprob) for token, logprob in torch.cat(results).tolist()]


def filtered_logprobs(logits: Tensor, sampling: Sampling) -> Tensor:
    """Return float32 log-probs [R, V] after temperature, top-k and top-p; -inf for what the filters exclude."""
    logprobs = torch.log_softmax(logits.float() / sampling.temperature, -1)
    if 0 < sampling.top_k < logprobs.shape[-1]:
        floor = logprobs.topk(sampling.top_k, -1).values[:, -1:]
        logprobs = torch.log_softmax(logprobs.masked_fill(logprobs < floor, float("-inf")), -1)
    if sampling.top_p < 1.0:
        ordered, order = logprobs.sort(-1, descending=True)
        # The likeliest token has no mass before it, so it is always kept.
        mass_before = ordered.exp().cumsum(-1) - ordered.exp()
        excluded = torch.zeros_like(mass_before, dtype=torch.bool).scatter(1, order, mass_before >= sampling.top_p)
        logprobs = torch.log_softmax(logprobs.masked_fill(excluded, float("-inf")), -1)
    return logprobs
