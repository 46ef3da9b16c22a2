"""The decoding step compiles once, as one graph, and gives the completions of the eager step."""

import random
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, MistralConfig, Qwen3Config

from p2prl.models.tensors import write_state
from p2prl.records import Sampling
from p2prl.rollout import transformers_engine
from p2prl.rollout.decoding import slots, step
from p2prl.rollout.module_weights import ModuleWeights
from tests import factories

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}


def model(config, seed):
    torch.manual_seed(seed)
    return AutoModelForCausalLM.from_config(config(vocab_size=9, num_hidden_layers=2, initializer_range=0.3, **SIZES))


def serve(engine, versions, num_requests):
    """Return the completions of requests that arrive while others run, with a weight update after every 40."""
    dice = random.Random(0)
    ended = {}
    for number in range(num_requests):
        if number % 80 == 0:
            engine.sleep()
        if number % 40 == 0:
            engine.load(versions[number // 40 % 2], factories.version(number))
        prompts = [dice.choices(range(9), k=dice.randint(1, 20 + number)) for _ in range(dice.randint(1, 3))]
        engine.submit(number, prompts, dice.randint(1, 8), Sampling(2.0, 1.0, 0, 6), seed=number)
        for _ in range(dice.choice([0, 1, 1, 4])):
            ended |= engine.step(lambda _: None)
    while len(ended) < num_requests:
        ended |= engine.step(lambda _: None)
    return [each for _, drawn in sorted(ended.items()) for group in drawn.completions for each in group]


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")  # of a module that inductor imports
@pytest.mark.parametrize(
    ("config", "precision", "compiler", "num_requests"),
    [
        (Qwen3Config, "float32", "eager", 200),
        (partial(MistralConfig, sliding_window=5), "int8", "eager", 42),
        pytest.param(Qwen3Config, "float32", "inductor", 200, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
    ],
)
def test_mixed_requests_and_weight_updates_need_one_compilation(
    monkeypatch, tmp_path, config, precision, compiler, num_requests
):
    graphs = []
    shapes = set()
    eager_steps = []

    def backend(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend(compiler)(graph, inputs)

    class Counted(step.CompiledStep):
        def __call__(self, layers, inputs, key_columns):
            shapes.add((inputs.shape[1], len(key_columns)))
            return super().__call__(layers, inputs, key_columns)

    def packed_logits(*arguments, plain=step.packed_logits):
        if not torch.compiler.is_compiling():
            eager_steps.append(1)
        return plain(*arguments)

    def completions(compiles):
        module = model(config, 0).to(torch.float32 if precision == "float32" else torch.bfloat16)
        weights = ModuleWeights(module, precision=precision)
        engine = transformers_engine.TransformersEngine(weights, (1,), 0, is_probed=compiles)
        engine._max_rows = 48
        return serve(engine, versions, num_requests)

    torch.compiler.reset()
    monkeypatch.setattr(transformers_engine, "can_compile", lambda device: True)
    monkeypatch.setattr(transformers_engine, "CompiledStep", partial(Counted, backend=backend))
    monkeypatch.setattr(step, "packed_logits", packed_logits)
    versions = [tmp_path / "0", tmp_path / "1"]
    for seed, path in enumerate(versions):
        write_state(model(config, seed), path)
    allocations = Mock(wraps=slots.BucketedSteps)
    monkeypatch.setattr(slots, "BucketedSteps", allocations)
    compiled = completions(compiles=True)
    assert allocations.call_count <= 6, "only the two sleeps and four lengths of the cache need new CUDA graphs"
    assert len(graphs) == 1 and not eager_steps
    assert 3 <= len(shapes) <= 5 * 4
    if precision == "float32":
        for ours, eager in zip(compiled, completions(compiles=False), strict=True):
            assert (ours.token_ids, ours.segments) == (eager.token_ids, eager.segments)
            assert np.allclose(np.frombuffer(ours.logprobs, "<f4"), np.frombuffer(eager.logprobs, "<f4"), atol=1e-4)


@pytest.mark.parametrize(
    ("name", "dtype", "major", "hip", "expected"),
    [
        ("up_proj", torch.float32, 8, None, True),
        ("experts", torch.bfloat16, 9, None, True),
        ("experts", torch.bfloat16, 8, None, False),
        ("experts", torch.float32, 9, None, False),
        ("experts", torch.bfloat16, 10, "7.2", False),  # an RX 6800
    ],
)
def test_a_mixture_of_experts_is_compiled_only_where_a_graph_can_hold_it(
    monkeypatch, name, dtype, major, hip, expected
):
    layer = torch.nn.ModuleDict({name: torch.nn.Linear(1, 1, dtype=dtype)})
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (major, 0))
    monkeypatch.setattr(torch.version, "hip", hip)
    assert transformers_engine.can_capture(torch.nn.ModuleDict({"mlp": layer}), torch.device("cuda")) == expected
