from pathlib import Path

import psutil
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks.gpu.workload import TINY, write_model
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.models.load import ModelFiles, prepare
from p2prl.models.shape import MODELS
from p2prl.models.tensors import write_state
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.planning.engine import Plan, Wish, decide
from p2prl.planning.hardware import describe, free_memory, measure, model_of
from p2prl.planning.machine import plan_node
from p2prl.records import Sampling, Version
from p2prl.rollout.engine_process import make_engine, prepare_plan
from p2prl.rollout.messages import Setup
from tests.live_bytes import LiveBytes


def test_the_builtin_policy_is_described(tmp_path: Path) -> None:
    model = describe(prepare("builtin:addition", tmp_path, lambda _: None))
    assert 300_000 < model.num_parameters < 900_000
    assert not model.is_folder and model.max_positions == 64


@pytest.mark.parametrize("is_tied", [True, False])
def test_a_folder_is_described_with_what_it_uses_twice(tmp_path: Path, is_tied: bool) -> None:
    config = LlamaConfig(
        vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2,
        tie_word_embeddings=is_tied, max_position_embeddings=32,
    )  # fmt: skip
    config.save_pretrained(tmp_path)
    weights = tmp_path / "model.safetensors"
    model = describe(ModelFiles(tmp_path, weights, write_state(LlamaForCausalLM(config), weights)))
    assert (model.num_shared, model.max_positions) == (16 * 8 if is_tied else 0, 32)


def test_a_container_counts_with_its_limit(tmp_path: Path) -> None:
    assert free_memory(tmp_path) > 0
    (tmp_path / "memory.max").write_text("1000000\n")
    (tmp_path / "memory.current").write_text("400000\n")
    assert free_memory(tmp_path) == 600_000
    (tmp_path / "memory.stat").write_text("anon 100000\ninactive_file 250000\nactive_file 7\n")
    assert free_memory(tmp_path) == 850_007, "files that were read are no reason to plan with less"
    (tmp_path / "memory.max").write_text("max\n")
    assert free_memory(tmp_path) <= psutil.virtual_memory().total
    assert free_memory(tmp_path) > 600_000


def test_a_missing_gpu_that_was_used_before_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    assert measure().device == "cpu"
    with pytest.raises(ConfigError, match="GPU that generated here is gone"):
        measure("cuda")


def test_apples_gpu_is_taken_where_torch_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: True)
    assert measure().device == "mps" and measure("cpu").device == "cpu"
    with pytest.raises(ConfigError, match="is gone"):
        measure("cuda")


@pytest.mark.parametrize(("free_gb", "dtype"), [(6, ""), (10, "int8"), (12, "bfloat16"), (20, "bfloat16")])
def test_on_a_mac_the_plan_is_the_engines(monkeypatch: pytest.MonkeyPatch, free_gb: int, dtype: str) -> None:
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    monkeypatch.setattr("platform.machine", lambda: "arm64")
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: True)
    monkeypatch.setattr("p2prl.planning.machine.total_memory", lambda: 32 * 10**9)
    for module in ("hardware", "machine"):
        monkeypatch.setattr(f"p2prl.planning.{module}.free_memory", lambda: free_gb * 10**9)
    shape = MODELS["Qwen3 1.7B"]
    recipe = typical_recipe(shape, {"sampling.max_new_tokens": 1024})
    wish = Wish(max_new_tokens=1024, precisions=recipe.sampling.precisions)
    plan = plan_node(NodeConfig(), recipe, shape)
    assert plan.engine.dtype == dtype
    assert not plan.resting.total, "engine and learner don't take turns"
    if dtype:
        assert plan.engine == decide(wish, measure(), model_of(shape))
    else:
        with pytest.raises(ConfigError) as refused:
            decide(wish, measure(), model_of(shape))
        assert str(refused.value) == plan.no_engine


def test_on_a_mac_the_engine_bounds_torchs_memory_and_returns_its_buffers(monkeypatch, tmp_path: Path) -> None:
    calls = []
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 12 * 10**9)
    monkeypatch.setattr(torch.mps, "set_per_process_memory_fraction", calls.append)
    monkeypatch.setattr(torch.mps, "empty_cache", lambda: calls.append("emptied"))
    monkeypatch.setattr("p2prl.rollout.module_weights.ModuleWeights.move", lambda *_: None)
    plan = Plan("transformers", "mps", "bfloat16", batch_tokens=64, free_bytes=9 * 10**9)
    setup = Setup("builtin:addition", str(tmp_path), (), 0, threads=torch.get_num_threads())
    files = prepare(setup.source, tmp_path, print)
    make_engine(setup, plan).load(files.weights, Version(0, 0, files.hash))
    assert calls == [0.75, "emptied"]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["bfloat16", "int8"])
def test_the_engines_plan_agrees_with_bytes_that_are_counted(tmp_path: Path, dtype: str) -> None:
    """More is asked for than the plan has room for at once."""
    source = f"folder:{write_model(TINY._replace(hidden=64, layers=12), tmp_path / 'model')}"
    sizes = {"group_size": 4, "max_new_tokens": 4, "max_batch_tokens": 640}
    setup = Setup(source, str(tmp_path / "cache"), (), 0, engine="transformers", dtype=dtype, device="cpu", **sizes)
    plan, files = prepare_plan(setup) or pytest.fail("nothing is planned")
    with LiveBytes() as live:
        engine = make_engine(setup, plan)
        engine.load(files.weights, Version(0, 0, files.hash))
        weights_bytes = live.now
        held = []  # between tokens: activations belong to the plan's overhead
        engine.generate(
            [range(row, row + 36) for row in range(6)], 4, Sampling(1.0, 1.0, 0, 4), 1, lambda _: held.append(live.now)
        )
    assert plan.weights_bytes == pytest.approx(weights_bytes, rel=0.1)
    assert plan.cache_bytes == pytest.approx(max(held) - weights_bytes, rel=0.1)
