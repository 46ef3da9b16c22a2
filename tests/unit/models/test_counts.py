"""A model that is no plain decoder is counted once, or else its plan says that it is unsure."""

import pytest
import torch
from transformers import AutoConfig

from benchmarks.gpu.model_configs import FAMILIES, counted_shape
from p2prl.cli.recipe.plan import plan_text
from p2prl.models.shape import family_shapes, find_shape
from p2prl.operations.defaults.gpus import hypothetical_hardware
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.planning.machine import make_plan
from p2prl.trainer.model.counting import count
from p2prl.trainer.model.layers import upcast_weight
from tests import families

pytestmark = pytest.mark.slow


def shape_of(folder, **changes):
    """This family has recurrent layers and experts."""
    settings = families.SIZES | families.FAMILIES["qwen3_next"].settings | {"vocab_size": 2**18} | changes
    AutoConfig.for_model("qwen3_next", **settings).save_pretrained(folder)
    return find_shape(f"folder:{folder}", folder / "cache")


def test_states_and_experts_are_counted_once(tmp_path, monkeypatch):
    shape = shape_of(tmp_path)
    assert (shape.counts.cache_values, shape.counts.state_bytes) == (2 * 32, 4 * (2 * 32 * 32 + 4 * 128))
    assert shape.counts.trainer_bytes > 2 * (shape.size + shape.num_in_experts)
    monkeypatch.delattr("subprocess.run")
    assert shape_of(tmp_path) == shape


def test_a_model_whose_code_fails_has_an_unsure_plan(tmp_path):
    shape = shape_of(tmp_path, num_experts_per_tok=5)
    assert "unsure" in plan_text(make_plan(typical_recipe(shape, {}), shape, hypothetical_hardware("12GB")))


def test_logits_that_cannot_be_chunked_are_counted():
    with_bias = AutoConfig.for_model("phi", **families.SIZES)
    assert count(with_bias).saved["lora"]["float32"].outside > 16 * families.VOCAB_SIZE


def test_counting_leaves_real_models_usable():
    count(AutoConfig.for_model("phi", **families.SIZES))
    weight = torch.ones(families.SIZES["hidden_size"], families.SIZES["intermediate_size"], dtype=torch.bfloat16)
    assert upcast_weight(weight, torch.ones(1)).mean().item() == 1


@pytest.mark.parametrize("attention", ["eager", "sdpa"])
def test_attention_that_is_not_fused_is_noted(attention):
    config = AutoConfig.for_model("phi", **families.SIZES, attn_implementation=attention)
    assert count(config).is_quadratic == (attention == "eager")


@pytest.mark.long
@pytest.mark.parametrize("model", FAMILIES)
def test_the_tables_shapes_are_current(model):
    assert family_shapes()[model] == counted_shape(model), "run: python -m benchmarks.gpu.model_configs"
