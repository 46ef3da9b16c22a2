import pytest
import torch
from torch import nn
from transformers.models.gemma3.modeling_gemma3 import Gemma3RMSNorm, Gemma3TextScaledWordEmbedding
from transformers.models.llama.modeling_llama import LlamaRMSNorm
from transformers.pytorch_utils import Conv1D

from p2prl.trainer.model.score_norms import find_rule, trained


class Clipped(nn.Linear):
    """A linear map by name only."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input).clamp(-1, 1)


class Noisy(nn.Embedding):
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input) + 1.0


@pytest.mark.parametrize(
    "layer",
    [
        nn.Linear(4, 6),
        Conv1D(6, 4),
        nn.Embedding(9, 4, padding_idx=2),
        Gemma3TextScaledWordEmbedding(9, 4, padding_idx=0, embed_scale=2.5),
        nn.LayerNorm(6),
        nn.RMSNorm(6),
        LlamaRMSNorm(6),
        Gemma3RMSNorm(6),
    ],
    ids=lambda layer: type(layer).__name__,
)
def test_layers_are_recognised_by_what_they_compute(layer: nn.Module) -> None:
    with torch.no_grad():
        for parameter in layer.parameters():
            parameter.normal_()
    assert find_rule(layer) is not None and trained(layer) == list(layer.parameters())


@pytest.mark.parametrize(
    "layer",
    [
        Clipped(4, 6),
        Noisy(9, 4),
        nn.Embedding(9, 4, max_norm=1.0),
        nn.Embedding(9, 4, scale_grad_by_freq=True),
        nn.Embedding(9, 4, sparse=True),
        nn.LayerNorm((2, 6)),
        nn.Conv1d(4, 6, 3),
        nn.BatchNorm1d(6),
        nn.Bilinear(3, 4, 5),
    ],
    ids=lambda layer: type(layer).__name__,
)
def test_similar_layers_are_not_recognised(layer: nn.Module) -> None:
    assert find_rule(layer) is None


def test_frozen_parameters_do_not_count() -> None:
    layer = nn.Linear(4, 6)
    layer.weight.requires_grad_(False)
    assert find_rule(layer) is not None and trained(layer) == [layer.bias]
