"""A language model with a LoRA adapter, used only for the distribution of the first token after each prompt.

It is several times as fast as a node: one pass serves both sampling and training, and the adapter is never merged.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import torch
import transformers
from torch import Tensor, nn

from p2prl.recipe import Recipe
from p2prl.rollout.packed_weights import FLOAT32


class _Product(torch.autograd.Function):
    """Multiplies by a frozen matrix that is packed for both directions."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, layer: Frozen) -> Tensor:
        ctx.layer = layer
        return FLOAT32.multiply(value.to(layer.packed.dtype), layer.packed).float()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        gradient = gradients[0]
        transposed = ctx.layer.transposed
        is_used = gradient.any(-1)  # The tokens of a solved prompt have no gradient.
        result = gradient.new_zeros(*gradient.shape[:-1], transposed.shape[0])
        if is_used.any():
            result[is_used] = FLOAT32.multiply(gradient[is_used].to(transposed.dtype), transposed).float()
        return result, None


class Frozen(nn.Module):
    def __init__(self, layer: nn.Linear, dtype: torch.dtype) -> None:
        super().__init__()
        assert layer.bias is None
        self.packed = FLOAT32.pack(layer.weight.to(dtype))
        self.transposed = FLOAT32.pack(layer.weight.t().contiguous().to(dtype))

    def forward(self, value: Tensor) -> Tensor:
        return _Product.apply(value, self)


class Adapted(Frozen):
    def __init__(self, layer: nn.Linear, dtype: torch.dtype, rank: int, alpha: float) -> None:
        super().__init__(layer, dtype)
        self.a = nn.Parameter(nn.init.kaiming_uniform_(torch.empty(rank, layer.in_features), a=5**0.5))
        self.b = nn.Parameter(torch.zeros(layer.out_features, rank))
        self._scale = alpha / rank

    def forward(self, value: Tensor) -> Tensor:
        rows = value.flatten(0, -2)
        return super().forward(rows).addmm_(rows @ self.a.t(), self.b.t(), alpha=self._scale)[None]


class Classifier:
    def __init__(self, recipe: Recipe, dtype: torch.dtype) -> None:
        """Load the recipe's model, which must have Llama's structure. torch's seed initialises the adapter."""
        name = recipe.model.source.partition(":")[2].partition("@")[0]
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        self.model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16).requires_grad_(False)
        self.model.lm_head = Frozen(self.model.lm_head, dtype)
        lora = recipe.learner.lora
        for path in [path for path, layer in self.model.named_modules() if type(layer) is nn.Linear]:
            self.model.set_submodule(path, Adapted(self.model.get_submodule(path), dtype, lora.rank, lora.alpha))
        self.weights = [each for each in self.model.float().parameters() if each.requires_grad]

    def logprobs(self, prompts: Sequence[str]) -> Tensor:
        """Return [prompts, vocabulary]. All prompts form one sequence, in which their common start stands once."""
        encoded = [self.tokenizer.encode(prompt) for prompt in prompts]
        columns = zip(*(ids[:-1] for ids in encoded), strict=False)
        shared = len([*itertools.takewhile(lambda column: len(set(column)) == 1, columns)])
        pieces = [encoded[0][:shared], *(ids[shared:] for ids in encoded)]
        lengths = torch.tensor([len(piece) for piece in pieces])
        owner = torch.arange(len(pieces)).repeat_interleave(lengths)
        positions = itertools.chain(range(shared), *(range(shared, len(ids)) for ids in encoded))
        output = self.model(
            input_ids=torch.tensor([[*itertools.chain(*pieces)]]),
            position_ids=torch.tensor([[*positions]]),
            attention_mask=((owner[:, None] == owner) | (owner == 0)).tril()[None, None],
            logits_to_keep=lengths.cumsum(0)[1:] - 1,
            use_cache=False,
        )
        return output.logits[0].log_softmax(-1)
