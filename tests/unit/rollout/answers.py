"""Answers of the engine of transformers, beside what a plain forward says of them."""

import numpy as np
import torch

from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.models.lora import find_targets
from p2prl.models.lora_rule import Lora
from p2prl.records import Completion, Sampling
from p2prl.rollout.decoding.sampling import filtered_logprobs

TOKENIZER = CharTokenizer()
EVEN = [TOKENIZER.encode_prompt(text) for text in ("12+34=", "99+99=", "70+01=")]
FREE = Sampling(1.0, 1.0, 0, 8)
LORA = Lora(2, 4.0, ("q_proj", "up_proj"))


def plain_logprobs(module: torch.nn.Module, prompt: list[int], answer: Completion, sampling: Sampling) -> np.ndarray:
    """One unpadded row through the whole model, no cache."""
    ids = torch.tensor([[*prompt, *answer.token_ids]])
    with torch.no_grad():
        logits = module(input_ids=ids, use_cache=False).logits[0, len(prompt) - 1 : -1]
    chosen = filtered_logprobs(logits, sampling).gather(1, torch.tensor(answer.token_ids)[:, None])
    return chosen[:, 0].numpy()


def adapters(module: torch.nn.Module, rank: int = 2) -> dict[str, torch.Tensor]:
    source = torch.Generator().manual_seed(5)
    found = {}
    for name, target in find_targets(module, LORA.targets).items():
        found[f"{name}.lora_a"] = torch.randn(rank, target.num_inputs, generator=source)
        found[f"{name}.lora_b"] = torch.randn(target.num_outputs, rank, generator=source)
    return found
