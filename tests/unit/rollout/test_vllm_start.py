"""A second start of vLLM finds the compiled code of the first, and small cards keep room for logits."""

import os
from pathlib import Path

from p2prl.engines import BUILT_IN
from p2prl.planning.engine import Machine, Model, Plan, Wish, decide
from p2prl.rollout.vllm.admission import CacheLayout
from p2prl.rollout.vllm.engine import max_sequences
from p2prl.rollout.vllm.settings import KEPT_COMPILED, prune_compiled
from p2prl.rollout.vllm.weights import scratch_folder


def plan_for(free_bytes: int) -> Plan:
    return decide(Wish(), Machine("cuda", free_bytes, frozenset(BUILT_IN)), Model(17 * 10**8, 28, 8, 128, 40960, True))


def test_two_starts_have_one_folder_and_one_context(tmp_path: Path) -> None:
    """Both are in vLLM's key of compiled code."""
    with scratch_folder(tmp_path) as first:
        pass
    with scratch_folder(tmp_path) as second:
        assert first == second
    plans = plan_for(12 * 10**9), plan_for(12 * 10**9 - 50 * 10**6)
    assert plans[0].context == plans[1].context and plans[0].batch_tokens != plans[1].batch_tokens


def test_only_the_newest_compiled_models_stay(tmp_path: Path) -> None:
    compiled = tmp_path / ".vllm" / "torch_compile_cache"
    for parent in (compiled / "torch_aot_compile", compiled):
        for number in range(KEPT_COMPILED + 2):
            (parent / f"key{number}").mkdir(parents=True)
            os.utime(parent / f"key{number}", (number, number))
    prune_compiled(tmp_path)
    assert sorted(path.name for path in compiled.rglob("key*")) == sorted(
        2 * [f"key{n + 2}" for n in range(KEPT_COMPILED)]
    )


def test_a_smaller_card_works_on_fewer_completions() -> None:
    assert [max_sequences(plan_for(size * 10**9)) for size in (8, 12, 24)] == [128, 256, 512]


def test_a_hybrid_model_has_a_block_for_each_sequence() -> None:
    """These are the sizes of Qwen3.5-4B, whose blocks have 17.3 MB."""
    model = Model(42 * 10**8, 32, 4, 256, 2**18, True, 64 * 10**7, cache_values=16384, state_bytes=53 * 10**6)
    for size in (16, 24, 80):
        plan = decide(Wish(engine="vllm"), Machine("cuda", size * 10**9, frozenset(BUILT_IN)), model)
        assert 8 <= max_sequences(plan) <= plan.cache_bytes / 17.3e6


def test_a_groups_prompt_counts_once_and_its_states_for_each_completion() -> None:
    assert CacheLayout(16, 0, True).positions(1000, 8, 256) == 992 + 8 * 272
    assert CacheLayout(16, 0, True).positions(16, 8, 16) == 8 * 32
    assert CacheLayout(16, 64, False).positions(1000, 8, 256) == 8 * (1264 + 64)
