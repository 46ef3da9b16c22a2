"""The effective sample size of segments tells staleness, whatever the length of the answers."""

import math

import pytest
import torch

from p2prl.objectives.batch import SEGMENT_TOKENS, Batch, log_ratio, segment_log_ratio
from p2prl.objectives.ess import EssState


def batch_of(mask: torch.Tensor) -> Batch:
    zeros = torch.zeros(mask.shape)
    return Batch(zeros[:, 0].long(), mask, zeros, zeros[:, 0], zeros.long())


@pytest.mark.parametrize("spread", [0.05, 0.2], ids=["fresh", "stale"])
@pytest.mark.parametrize("length", [16, 8000])
def test_segments_mean_the_same_at_every_length(length: int, spread: float) -> None:
    logp = spread * torch.randn(256_000 // length, length, generator=torch.Generator().manual_seed(0)) - spread**2 / 2
    batch, wanted = batch_of(logp.isfinite()), math.exp(-SEGMENT_TOKENS * spread**2)
    assert EssState.of(segment_log_ratio(batch, logp)).rho == pytest.approx(wanted, abs=0.03)
    assert (EssState.of(log_ratio(batch, logp)).rho < wanted / 3) == (length == 8000)


def test_segments_hold_drawn_tokens_only() -> None:
    place = torch.arange(40)
    mask = torch.stack([place < 3, place < 0, place % 2 == 1, place < 32])
    assert segment_log_ratio(batch_of(mask), torch.ones(4, 40)).tolist() == [3, 16, 4, 16, 16]
