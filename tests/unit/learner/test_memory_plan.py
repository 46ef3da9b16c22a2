"""The learner's planned memory, compared with the bytes that its tensors hold in a step."""

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from p2prl.learner.collate import collate
from p2prl.learner.gradient_parts import merge
from p2prl.learner.narrow_layers import narrow
from p2prl.learner.policy import Policy
from p2prl.learner.step import apply_part, compute_part
from p2prl.memory_plan import learner_parts
from p2prl.models.shape import BUILTIN, Shape
from p2prl.recipe import Recipe, find
from p2prl.records import Version
from tests.bench import step_run
from tests.bench.step import Plan
from tests.live_bytes import LiveBytes

SLOW = (pytest.mark.slow, pytest.mark.timeout(900))
SMOLLM2 = Shape(
    num_layers=30, hidden=576, intermediate=1536, num_heads=9, num_kv_heads=3, head_dim=64, vocab_size=49152,
    max_positions=8192, is_tied=True,
)  # fmt: skip


def random_model(shape: Shape) -> torch.nn.Module:
    config = LlamaConfig(
        vocab_size=shape.vocab_size, hidden_size=shape.hidden, intermediate_size=shape.intermediate,
        num_hidden_layers=shape.num_layers, num_attention_heads=shape.num_heads, head_dim=shape.head_dim,
        num_key_value_heads=shape.num_kv_heads, tie_word_embeddings=shape.is_tied,
    )  # fmt: skip
    return LlamaForCausalLM(config).eval()


def counted(shape: Shape, recipe: Recipe, plan: Plan, path: Path) -> int:
    """Return the most bytes that tensors hold in the second of two steps, in which Adam has its moments."""
    with LiveBytes() as live:
        module = random_model(shape)
        narrow(module)
        policy = Policy(module, recipe.learner, Version(0, 0, bytes(32)))
        policy.shares_prompts = False  # otherwise a pass has fewer tokens than it was planned for
        step = step_run.draw(policy, plan)
        for _ in range(2):
            live.peak = live.now
            part = merge([compute_part(policy, collate(step, 64), recipe)])
            with policy.all_or_nothing():
                apply_part(policy, part, recipe, 1.0)
                policy.write_weights(path)
            del part
    return live.peak


@pytest.mark.parametrize(
    ("shape", "rows", "prompt", "answer", "learner"),
    [
        pytest.param(BUILTIN, 64, 8, 5, {}, id="built-in"),
        pytest.param(BUILTIN, 64, 8, 5, {"training": "lora"}, id="built-in, LoRA"),
        pytest.param(SMOLLM2, 4, 8, 8, {}, id="SmolLM2", marks=SLOW),
        pytest.param(
            SMOLLM2, 4, 8, 8, {"training": "lora", "gradient_checkpointing": True, "compute": "bfloat16"},
            id="SmolLM2, LoRA", marks=SLOW,
        ),
    ],
)  # fmt: skip
def test_the_plan_agrees_with_bytes_that_are_counted(
    tmp_path: Path, shape: Shape, rows: int, prompt: int, answer: int, learner: dict[str, Any]
) -> None:
    base, _ = find("addition")
    changed = {"micro_batch_tokens": rows * (prompt + answer), **learner}
    recipe = base.model_copy(update={"learner": base.learner.model_copy(update=changed)})
    plan = Plan(
        recipe="addition", num_groups=2 * rows // 4, group_size=4, prompt_tokens=prompt, answer_tokens=answer,
        num_rounds=1, max_s=1.0,
    )  # fmt: skip
    planned = learner_parts(shape, recipe.learner, rows * (prompt + answer - 1), rows * answer).total
    if (
        recipe.learner.training == "lora"
    ):  # bf16 copies of the adapted matrices, which a node maps from the model's file
        planned += 2 * shape.num_layers * sum(inputs * outputs for inputs, outputs in shape.matrices.values())
    assert planned == pytest.approx(counted(shape, recipe, plan, tmp_path / "weights"), rel=0.1)
