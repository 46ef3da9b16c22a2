"""A real node trains a tiny Qwen3 through the release of vLLM that users get."""

import pytest

import p2prl
from benchmarks.gpu.workload import TINY
from p2prl.runtime import fork_server
from tests import pinned_vllm

pytestmark = [pytest.mark.slow, pytest.mark.needs("vllm", "pinned_vllm"), pytest.mark.timeout(900)]
SETTINGS = {
    "sampling.max_new_tokens": 6, "sampling.group_size": 4, "learner.groups_per_step": 2, "learner.training": "lora",
    "learner.learning_rate": 1e-2, "learner.warmup_steps": 0, "learner.compute": "float32", "learner.last_version": 4,
    "learner.surplus": 1, "learner.max_in_flight": 2, "eval.prompts": 0,
}  # fmt: skip


def test_a_node_trains_adapters_on_what_vllm_samples_from_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TINY.write_task(tmp_path)
    home = tmp_path / "home"
    task = {"model": f"folder:{TINY.model(tmp_path)}", "train": tmp_path / "prompts.jsonl"}
    recipe = p2prl.make_recipe("pinned", **task, rewards=tmp_path / "reward.py", settings=SETTINGS, home=home)
    monkeypatch.delenv(fork_server.SOCKET, raising=False)
    own = {"P2PRL_SWARM__HOST": "127.0.0.1", "P2PRL_SWARM__PORT": "0", "P2PRL_WEB__PORT": "0"}
    own |= {"P2PRL_ROLLOUT__ENGINE": "vllm", "P2PRL_ROLLOUT__DTYPE": "float32"}
    for name, value in (own | pinned_vllm.environ()).items():
        monkeypatch.setenv(name, value)
    with p2prl.start(recipe, home=home, trust_code=True) as node:
        node.wait_for_version(4, timeout_s=800, progress=False)
        steps = node.metrics()
    assert f"vllm {pinned_vllm.RELEASE} ".encode() in (home / "state/node.db").read_bytes(), "groups name their engine"
    fresh = [step for step in steps if step["step"] > 1 and step["age_mean"] == 0 and step["grad_norm"]]
    assert fresh and all(step["kl"] < 1e-7 for step in fresh)
