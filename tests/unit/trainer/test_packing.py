"""A prefix tree gives the values and gradients of whole rows, and runs each distinct token once."""

import random

import pytest
import torch
from transformers import MistralConfig, MistralForCausalLM

from p2prl.recipe.sections import LearnerSection
from p2prl.trainer import packing
from p2prl.trainer.model import policy as policies
from p2prl.trainer.model.policy import Policy
from tests import factories


def model(window=None):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 4, "num_key_value_heads": 2}
    config = MistralConfig(vocab_size=9, num_hidden_layers=2, sliding_window=window, initializer_range=0.3, **sizes)
    return MistralForCausalLM(config).eval()


def branching(seed):
    """Sequences that fork anywhere, repeat each other, or end inside another."""
    dice = random.Random(seed)
    sequences = [dice.choices(range(9), k=12)]
    for _ in range(9):
        prefix = dice.choice(sequences)[: dice.randrange(2, 30)]
        sequences.append(prefix + dice.choices(range(9), k=dice.choice([0, 1, 3, 14])))
    return [*sequences, dice.choices(range(9), k=4)]


def num_distinct(sequences):
    return len({tuple(each[: end + 1]) for each in sequences for end in range(len(each))})


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("block", [4, 128])
@pytest.mark.parametrize("window", [None, 5])
def test_values_and_gradients_are_those_of_whole_rows(monkeypatch, seed, block, window):
    monkeypatch.setattr(packing, "BLOCK_TOKENS", block)
    monkeypatch.setattr(packing, "CPU_KEY_BLOCK", block)
    module = model(window)
    sequences = branching(seed)
    ids = torch.nn.utils.rnn.pad_sequence(list(map(torch.tensor, sequences)), batch_first=True)
    rows, positions = torch.tensor([(row, at) for row, each in enumerate(sequences) for at in range(1, len(each))]).T
    whole = module(input_ids=ids).logits[rows, positions - 1]
    sizes = []
    module.get_input_embeddings().register_forward_pre_hook(lambda _, given: sizes.append(given[0].numel()))
    packed = packing.packed_states(module, ids, rows, positions)
    assert sizes == [num_distinct([each[:-1] for each in sequences])]
    torch.testing.assert_close(packed, whole, atol=1e-4, rtol=0)
    weights = torch.randn_like(whole)
    gradients = [torch.autograd.grad(each, list(module.parameters()), weights) for each in (packed, whole)]
    torch.testing.assert_close(*gradients, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("budget", [1, 30, 1000])
def test_micro_batches_hold_every_sequence_within_the_budget(budget):
    sequences = branching(1)
    batches = packing.packed_micro_batches(sequences, budget)
    assert sorted(index for batch in batches for index in batch) == list(range(len(sequences)))
    assert all(len(batch) == 1 or num_distinct([sequences[index] for index in batch]) <= budget for batch in batches)
    assert (len(batches) == 1) == (num_distinct(sequences) <= budget)


def test_a_model_that_mixes_neighbouring_tokens_is_not_packed():
    module = model()
    assert Policy(module, LearnerSection(), factories.BASE).packs_sequences
    module.model.layers[0].mlp.register_forward_hook(lambda _layer, _given, output: output.cumsum(1))
    policy = Policy(module, LearnerSection(), factories.BASE)
    assert not policy.packs_sequences and "packing" in policy.notes[0]


@pytest.mark.parametrize("dtypes", [("float32",), ("float32", "bfloat16")])
def test_auto_computes_in_bfloat16_only_where_the_cpu_has_it(monkeypatch, dtypes):
    monkeypatch.setattr(policies, "cpu_dtypes", lambda: dtypes)
    policy = Policy(model(), LearnerSection(compute="auto"), factories.BASE)
    seen = []
    policy.module.model.layers[0].mlp.register_forward_hook(lambda _layer, _given, output: seen.append(output.dtype))
    policy.completion_states(torch.tensor([[1, 2, 3]]), torch.tensor([0]), torch.tensor([2])).sum().backward()
    assert seen == [getattr(torch, dtypes[-1])]
