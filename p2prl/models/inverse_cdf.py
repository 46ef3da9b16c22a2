"""Sample tokens by given random numbers: the inverse of the cumulative distribution, in the order of token ids.

Nearly the same log-probs nearly always give the same token, so others can check a sample. On a CPU, this takes a third of the
time of `torch.multinomial`.
"""

import numpy
import torch
from torch import Tensor


def uniform(data: bytes) -> Tensor:
    """Return float32 numbers in [0, 1), each from 4 little-endian bytes."""
    # The top 24 bits, which float32 holds exactly.
    return torch.from_numpy((numpy.frombuffer(data, "<u4") >> 8).astype(numpy.float32)) / 2**24


def sample(logprobs: Tensor, numbers: Tensor) -> Tensor:
    """Return a token [R, 1] from each distribution [R, V], given uniform numbers [R]. Zero-probability tokens never occur."""
    cdf = logprobs.exp().cumsum(-1)
    total = cdf[:, -1:].contiguous()
    last = torch.searchsorted(cdf, total)  # rounding may lift a number up to the total
    return torch.searchsorted(cdf, numbers[:, None] * total, right=True).minimum(last)


def interval(logprobs: Tensor, tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Return the bounds [N] between which a number makes `sample` give this token [N]."""
    probs = logprobs.exp()
    smaller = torch.arange(logprobs.shape[1], device=tokens.device) < tokens[:, None]
    token_probs = probs.gather(1, tokens[:, None])[:, 0]
    below = (probs * smaller).sum(-1)
    return below, below + token_probs
