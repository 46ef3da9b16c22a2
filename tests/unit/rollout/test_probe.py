"""A shortcut that fails the probe is switched off, and an engine that fails it is replaced."""

import pytest
import torch
from transformers import DynamicCache

from p2prl.config import NodeConfig
from p2prl.errors import ConfigError, EngineError, P2prlError
from p2prl.models import reference
from p2prl.models.architecture import CACHE_NAMES
from p2prl.models.load import prepare
from p2prl.operations.checks.model_probe import ModelProbe
from p2prl.planning.engine import Plan
from p2prl.recipe import find
from p2prl.records import Version
from p2prl.rollout import engine_client, messages
from p2prl.rollout.engine_client import EngineClient
from p2prl.rollout.probe import Prober
from p2prl.rollout.transformers_engine import open_engine
from p2prl.runtime.paths import Home
from tests import factories, families


@pytest.fixture
def probed(tmp_path, one_thread):
    """Probe a real engine whose module `spoil` has changed."""

    def probe(spoil, dtype="float32"):
        source = f"folder:{families.write(families.FAMILIES['llama'], tmp_path / 'model')}"
        files = prepare(source, tmp_path, lambda _: None)
        setup = messages.Setup(source, str(tmp_path), (), 0)
        engine = open_engine(setup, Plan("transformers", "cpu", dtype, batch_tokens=4096))
        version = Version(0, 0, files.hash)
        engine.load(files.weights, version)
        spoil(engine._module)
        prober = Prober(setup, files, dtype, engine.context)
        request = messages.Probe(0, str(files.weights), version)
        first = prober.run(engine, request)
        assert not prober.run(engine, request).note, "the engine keeps what passed"
        return first

    return probe


def use_its_own_attention(module):
    unpacked = lambda _, args, named: (args, named | {"packed_attention": None})  # noqa: E731
    module.register_forward_pre_hook(unpacked, with_kwargs=True)


def ignore_the_mask(module):
    use_its_own_attention(module)
    module.register_forward_pre_hook(lambda _, args, named: (args, named | {"attention_mask": None}), with_kwargs=True)


def forget_the_cache(module):
    use_its_own_attention(module)
    fresh = lambda _, args, named: (args, named | {name: DynamicCache() for name in CACHE_NAMES if name in named})  # noqa: E731
    module.register_forward_pre_hook(fresh, with_kwargs=True)


@torch.no_grad()
def garble_a_layer(module):
    weight = module.model.layers[0].mlp.down_proj.weight
    weight.copy_(weight.flip(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "shortcut"),
    [
        (use_its_own_attention, "continuous batching"),
        (ignore_the_mask, "padding is"),
        (forget_the_cache, "the key-value cache"),
    ],
)
def test_a_shortcut_that_a_model_gets_wrong_is_switched_off(probed, spoil, shortcut):
    found = probed(spoil)
    assert found.note.startswith(shortcut) and found.gap < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int8"])
def test_rounding_passes_and_wrong_weights_do_not(probed, dtype):
    assert not probed(lambda module: None, dtype).note
    if dtype != "int8":  # whose matrices are packed
        with pytest.raises(EngineError, match="differ from plain transformers"):
            probed(garble_a_layer, dtype)


@pytest.mark.slow
def test_a_probe_reads_and_merges_each_weight_once(probed, monkeypatch):
    reads = []
    read = reference._UpcastOnRead.forward
    monkeypatch.setattr(reference._UpcastOnRead, "forward", lambda *args: reads.append(args[0]) or read(*args))
    probed(lambda module: None)
    assert len(reads) == len(set(reads)) > 0


class Engines:
    """An engine process where "auto" means vLLM. `wrong`: the step from which each engine fails the probe."""

    def __init__(self, **wrong):
        self.wrong = wrong
        self.probes = []

    async def start(self, setup, *, timeout_s):
        self.name = "vllm" if setup.engine == "auto" else setup.engine
        self.on_notice(messages.Planned(Plan(self.name, "cpu", "float32")))
        return messages.Ready(self.name, can_probe=True)

    async def request(self, make, *, timeout_s):
        request = make(0)
        if isinstance(request, messages.Probe):
            self.probes.append((self.name, request.version.step))
            if request.version.step >= self.wrong.get(self.name, 100):
                raise P2prlError(f"{self.name} is off by 3.4")
        return messages.Probed(0, 0.0)

    async def stop(self, patience_s=None): ...


async def follow(engines, tmp_path, monkeypatch):
    monkeypatch.setattr(engine_client, "installed", lambda: frozenset({"transformers", "vllm"}))
    log = ModelProbe()
    client = EngineClient(engines, Home.locate(tmp_path), NodeConfig(), find("addition")[0], 1, log)
    await client.start((1,), 0)
    for step in range(4):
        await client.load(tmp_path, factories.version(step))
        assert client.version.step == step
    return log.notes


@pytest.mark.parametrize(
    ("wrong", "probes"),
    [
        ({}, [("vllm", 0), ("vllm", 1)]),
        ({"vllm": 0}, [("vllm", 0), ("transformers", 0), ("transformers", 1)]),
        ({"vllm": 1}, [("vllm", 0), ("vllm", 1), ("transformers", 1), ("transformers", 2)]),
    ],
)
async def test_an_engine_is_probed_twice_and_replaced_with_one_line(tmp_path, monkeypatch, wrong, probes):
    engines = Engines(**wrong)
    lines = await follow(engines, tmp_path, monkeypatch)
    assert engines.probes == probes
    assert ["off by 3.4" in line for line in lines] == [True] * len(wrong)


async def test_a_model_that_no_engine_runs_is_refused_with_both_reasons(tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match=r"vllm is off by 3\.4.*transformers is off by 3\.4"):
        await follow(Engines(vllm=0, transformers=0), tmp_path, monkeypatch)
