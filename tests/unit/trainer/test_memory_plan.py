"""The learner's planned memory, compared with the bytes that its tensors hold in a step."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Qwen3Config, Qwen3ForCausalLM

from benchmarks.recipes import plain_recipe
from benchmarks.speed import step_run
from benchmarks.speed.step import Plan
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import BUILTIN, Shape
from p2prl.objectives.registry import BUILT_IN
from p2prl.planning.trainer import learner_memory_use, needs_norms
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ObjectiveSection
from p2prl.records import Version
from p2prl.trainer.collate import collate
from p2prl.trainer.model.layers import narrow
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.parallel.ranks import Ranks
from p2prl.trainer.step import apply_gradient, compute_gradient
from tests.live_bytes import LiveBytes
from tests.several_ranks import run_ranks

SLOW = (pytest.mark.slow, pytest.mark.timeout(900))
LONG = (pytest.mark.long, pytest.mark.timeout(900))  # minutes on a CPU that emulates bfloat16
SMOLLM2 = Shape(
    num_layers=30, hidden=576, intermediate=1536, num_heads=9, num_kv_heads=3, head_dim=64, vocab_size=49152,
    max_positions=8192, is_tied=True,
)  # fmt: skip
SMALL = Shape(
    num_layers=12, hidden=256, intermediate=768, num_heads=4, num_kv_heads=2, head_dim=64, vocab_size=4096,
    max_positions=512, is_tied=True, has_head_norms=True,
)  # fmt: skip
CHECKPOINTS = {"gradient_checkpointing": True}


def random_model(shape: Shape) -> torch.nn.Module:
    make, model = (Qwen3Config, Qwen3ForCausalLM) if shape.has_head_norms else (LlamaConfig, LlamaForCausalLM)
    config: Any = make(
        vocab_size=shape.vocab_size, hidden_size=shape.hidden, intermediate_size=shape.intermediate,
        num_hidden_layers=shape.num_layers, num_attention_heads=shape.num_heads, head_dim=shape.head_dim,
        num_key_value_heads=shape.num_kv_heads, tie_word_embeddings=shape.is_tied,
    )  # fmt: skip
    return model(config).eval()


def counted(shape: Shape, recipe: Recipe, plan: Plan, path: Path, ranks: Ranks | None) -> int:
    """Return the most bytes that tensors hold in the second of two steps, in which Adam has its moments."""
    with LiveBytes() as live:
        torch.manual_seed(0)
        module = random_model(shape)
        narrow(module)
        policy = Policy(module, recipe.learner, Version(0, 0, bytes(32)), lora=lora_of(recipe), ranks=ranks)
        policy.shares_prompts = False  # otherwise a pass has fewer tokens than it was planned for
        step = step_run.draw(policy, plan)
        for _ in range(2):
            live.peak = live.now
            part = compute_gradient(policy, collate(step, 64), recipe)
            apply_gradient(policy, part, recipe, 1.0)
            policy.write_weights(path)
            del part
    return live.peak


def planned_and_counted(
    folder: Path, shape: Shape, rows: int, prompt: int, answer: int, learner: dict[str, Any], ranks: Ranks | None = None
) -> tuple[int, int]:
    """`learner` changes the recipe's; its `norms` asks for score norms."""
    base, changed = plain_recipe("addition")[0], {"micro_batch_tokens": rows * (prompt + answer), **learner}
    norms, count = changed.pop("norms", False), ranks.count if ranks else 1
    objective = base.objective.model_copy(update={"baseline": "min_variance" if norms else "mean"})
    recipe = base.model_copy(update={"learner": base.learner.model_copy(update=changed), "objective": objective})
    plan = Plan(
        recipe="addition", num_groups=2 * count * rows // 4, group_size=4, prompt_tokens=prompt, answer_tokens=answer,
        num_rounds=1, max_s=1.0,
    )  # fmt: skip
    tokens = rows * (prompt + answer - 1)
    with patch("p2prl.planning.trainer.may_share_prompts", return_value=False):  # as in `counted`
        planned = learner_memory_use(shape, recipe.learner, tokens, rows * answer, norms=norms, num_gpus=count).total
    if recipe.learner.training == "lora":
        # bf16 copies of the adapted matrices, which a node maps from the model's file
        planned += 2 * shape.num_layers * sum(inputs * outputs for inputs, outputs in shape.matrices.values())
    return planned, counted(shape, recipe, plan, folder / "weights", ranks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "rows", "prompt", "answer", "learner"),
    [
        pytest.param(BUILTIN, 64, 8, 5, {}, id="built-in"),
        pytest.param(BUILTIN, 64, 8, 5, {"training": "lora"}, id="built-in, LoRA"),
        pytest.param(BUILTIN, 64, 8, 5, {"norms": True, **CHECKPOINTS}, id="built-in, score norms"),
        pytest.param(SMOLLM2, 4, 8, 8, {}, id="SmolLM2", marks=SLOW),
        pytest.param(
            SMOLLM2, 4, 8, 8, {"training": "lora", "compute": "bfloat16", **CHECKPOINTS}, id="SmolLM2, LoRA", marks=LONG
        ),
    ],
)  # fmt: skip
def test_the_plan_agrees_with_bytes_that_are_counted(
    tmp_path: Path, shape: Shape, rows: int, prompt: int, answer: int, learner: dict[str, Any]
) -> None:
    planned, found = planned_and_counted(tmp_path, shape, rows, prompt, answer, learner)
    assert planned == pytest.approx(found, rel=0.1)


def on_each_rank(ranks: Ranks, folder: Path) -> list[tuple[int, int]]:
    cases = [
        (SMALL, 8, {}),
        (msgspec.structs.replace(SMALL, is_tied=False), 8, CHECKPOINTS),
        (SMALL, 8, {"training": "lora", **CHECKPOINTS}),
        (SMALL, 32, {"norms": True}),
        (SMALL, 32, {"norms": True, "training": "lora", **CHECKPOINTS}),
        (SMALL, 32, {"norms": True, "compute": "bfloat16"}),
    ]
    return [planned_and_counted(folder, shape, 4, half, half, learner, ranks) for shape, half, learner in cases]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_plan_agrees_with_the_bytes_of_each_of_two_processes(tmp_path: Path) -> None:
    for found in run_ranks(on_each_rank, 2, tmp_path):
        print(found)
        assert [planned / counted for planned, counted in found] == pytest.approx([1] * len(found), rel=0.1)


@pytest.mark.parametrize("baseline", ["mean", "min_variance"])
def test_the_plan_knows_which_objectives_need_score_norms(baseline: Any) -> None:
    for name in BUILT_IN:
        section = ObjectiveSection(name=name, baseline=baseline)
        recipe = plain_recipe("addition")[0].model_copy(update={"objective": section})
        assert needs_norms(section) == recipe_objective(recipe).needs_score_norms, name
