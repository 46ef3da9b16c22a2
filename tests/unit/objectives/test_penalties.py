"""The penalties' gradients on sampled tokens are, on average, those of the exact penalties over the vocabulary."""

import pytest
import torch

from p2prl.objectives.batch import Batch
from p2prl.objectives.penalties import base_kl, entropy_gap


@pytest.mark.parametrize("staleness", [0.0, 0.3])
@pytest.mark.parametrize("floor", [0.1, 3.0])
def test_expected_gradients_are_exact(staleness: float, floor: float) -> None:
    logits = torch.tensor([[2.0], [0.5], [-1.0], [0.0]], requires_grad=True)  # an answer for each token
    logp, base = logits.log_softmax(0), torch.tensor([[0.0], [1.0], [0.3], [-2.0]]).log_softmax(0)
    sampler, entropy = ((1 - staleness) * logits.detach()).log_softmax(0), -(logp.exp() * logp).sum()
    zeros = torch.zeros(4, 1, dtype=torch.long)
    batch = Batch(
        zeros[:, 0], zeros == 0, sampler, torch.zeros(4), zeros, base_logp=base, entropy=zeros + entropy.item()
    )
    for terms, exact in (
        (base_kl(batch, logp), (logp.exp() * (logp - base)).sum()),
        (entropy_gap(batch, logp, floor), (floor - entropy).relu()),
    ):
        both = (sampler.exp() * terms).sum(), exact
        torch.testing.assert_close(*(torch.autograd.grad(each, logits, retain_graph=True) for each in both))
