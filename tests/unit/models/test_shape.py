"""Shapes from configs alone, compared with the modules that transformers makes of them."""

import json
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, PretrainedConfig, Qwen2Config, Qwen3Config

from p2prl.errors import ConfigError
from p2prl.models.builtin import make_builtin
from p2prl.models.shape import BUILTIN, find_shape, parse_config

SIZES = {"vocab_size": 5000, "hidden_size": 256, "intermediate_size": 700, "num_hidden_layers": 3}


@pytest.mark.parametrize(
    "config",
    [
        Qwen3Config(**SIZES, num_attention_heads=8, num_key_value_heads=2, head_dim=64, tie_word_embeddings=True),
        Qwen3Config(**SIZES, num_attention_heads=8, num_key_value_heads=2, head_dim=64, tie_word_embeddings=False),
        Qwen2Config(**SIZES, num_attention_heads=4, num_key_value_heads=4),
        LlamaConfig(**SIZES, num_attention_heads=4, num_key_value_heads=1),
    ],
    ids=lambda config: f"{config.model_type} {config.tie_word_embeddings}",
)
def test_the_number_of_parameters_follows_from_the_config(config: PretrainedConfig) -> None:
    with torch.device("meta"):
        module = AutoModelForCausalLM.from_config(config)
    counted = sum(parameter.numel() for parameter in module.parameters())
    shape = parse_config(json.loads(config.to_json_string(use_diff=False)), "a model")
    assert shape.size == pytest.approx(counted, rel=0.002)
    weights = [(name.split(".")[-2], value) for name, value in module.named_parameters() if value.ndim == 2]
    names = {name: tuple(reversed(value.shape)) for name, value in weights}
    assert {name: names[name] for name in shape.matrices} == shape.matrices


def test_the_builtin_has_the_shape_of_its_module(tmp_path: Path) -> None:
    counted = sum(parameter.numel() for parameter in make_builtin().parameters())
    assert find_shape("builtin:addition", tmp_path) == BUILTIN
    assert pytest.approx(counted, rel=0.002) == BUILTIN.size


@pytest.mark.parametrize("config", [{}, {"hidden_size": "a"}, {**SIZES, "num_attention_heads": 0}])
def test_another_kind_of_model_is_named(config: dict) -> None:
    with pytest.raises(ConfigError, match="can't tell the memory of it, a model of the kind"):
        parse_config(config, "it")
