"""A real vLLM on the CPU follows a real trainer's LoRA versions of SmolLM2."""

from pathlib import Path

import pytest

from benchmarks.harness.lockstep import Lockstep
from benchmarks.speed.version import with_signal
from p2prl.models.shape import SMOLLM2
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.rollout import engine_client
from p2prl.runtime.paths import Home

pytestmark = [pytest.mark.long, pytest.mark.needs("vllm"), pytest.mark.timeout(1800)]


async def test_log_probs_agree_under_eight_versions(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_client, "MODULE", "tests.keeping_engine")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    settings = {"sampling.max_new_tokens": 8, "sampling.group_size": 4, "learner.groups_per_step": 1}
    recipe = typical_recipe(SMOLLM2, settings | {"learner.compute": "float32", "sampling.precisions": ["float32"]})
    fresh = []
    async with Lockstep(recipe, Home.locate(tmp_path), print, engine="vllm") as node:
        await node.start_trainer(recipe)
        for step in range(9):
            groups = [*map(with_signal, await node.generate([step]))]
            assert groups[0].engine.startswith("vllm") and groups[0].versions[0].step == step
            fresh.append((await node.train(groups))["kl"])
            await node.load()
        stale = (await node.train(groups))["kl"]
    print(f"KL per token: {fresh} when fresh, and {stale} one version later")
    assert max(fresh) < 1e-6 and stale > 1e-4
