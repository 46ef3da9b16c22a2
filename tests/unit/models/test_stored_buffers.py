"""A version is the whole model: stored buffers are in its state, unrounded, and stay as they are."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file

from p2prl.errors import BadRecord, ConfigError
from p2prl.models.average import write_average
from p2prl.models.load import RECEIPT_NAME, load_module, prepare
from p2prl.models.state import state_hash, write_payloads
from p2prl.models.tensors import exact_payload, map_state, write_tensors
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.trainer.model.policy import Policy
from p2prl.versions.deltas import delta
from tests import families

BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"


def prepared(tmp_path, family, progress=lambda _: None):
    if not (tmp_path / "model").exists():
        families.write(families.FAMILIES[family], tmp_path / "model")
    return prepare(f"folder:{tmp_path / 'model'}", tmp_path / "cache", progress)


def write_exactly(tensors, path):
    return write_payloads(path, [exact_payload(name, tensor) for name, tensor in tensors.items()])


def test_a_float32_buffer_is_not_rounded_even_where_transformers_would(tmp_path):
    checkpoint = families.write(families.FAMILIES["gemma4_text"], tmp_path / "model") / "model.safetensors"
    tensors = load_file(checkpoint) | {"model.layers.1.layer_scalar": torch.tensor([0.123456])}
    save_file(tensors, checkpoint, {"format": "pt"})
    files = prepared(tmp_path, "gemma4_text")
    module = load_module(f"folder:{tmp_path / 'model'}", tmp_path / "cache", torch.float32)
    for state in (map_state(files.weights), load_file(files.weights), module.state_dict()):
        assert all(torch.equal(state[name].float(), tensor.float()) for name, tensor in tensors.items())


def test_deltas_and_averages_keep_a_float32_buffer(tmp_path):
    files = prepared(tmp_path, "glm4_moe")
    base = map_state(files.weights)
    child = tmp_path / "child"
    digest = write_exactly(base | {"model.norm.weight": base["model.norm.weight"] * 2}, child)
    delta.encode(files.weights, child, tmp_path / "delta")
    delta.apply(files.weights, [tmp_path / "delta"], tmp_path / "applied", expected=digest)
    write_average([files.weights, tmp_path / "applied"], tmp_path / "average")
    assert base[BIAS].dtype == torch.float32
    assert torch.equal(map_state(tmp_path / "average")[BIAS], base[BIAS])


def test_the_trainer_refuses_a_version_with_other_buffers(tmp_path):
    files = prepared(tmp_path, "glm4_moe")
    model = {"source": f"folder:{tmp_path / 'model'}", "hash": files.hash.hex()}
    recipe = Recipe.model_validate({"name": "buffers", "model": model, "environment": {"name": "addition"}})
    base = map_state(files.weights)
    digest = write_exactly(base | {BIAS: base[BIAS] + 1}, tmp_path / "other")
    with pytest.raises(BadRecord, match="training leaves alone"):
        Policy.load(recipe, tmp_path / "cache").follow(tmp_path / "other", Version(1, 1, digest))


@pytest.mark.parametrize(("family", "is_converted_again"), [("llama", False), ("glm4_moe", True)])
def test_a_cache_of_parameters_alone_is_kept_unless_the_model_has_buffers(tmp_path, family, is_converted_again):
    files = prepared(tmp_path, family)
    module = load_module(f"folder:{tmp_path / 'model'}", tmp_path / "cache", torch.float32)
    write_tensors(dict(module.named_parameters()), files.weights)
    receipt = json.loads((files.folder / RECEIPT_NAME).read_text()) | {"hash": state_hash(files.weights).hex()}
    del receipt["has_buffers"]
    (files.folder / RECEIPT_NAME).write_text(json.dumps(receipt))
    said = []
    assert prepared(tmp_path, family, said.append).hash == files.hash
    assert bool(said) == is_converted_again


def test_a_checkpoint_without_some_parameters_is_refused(tmp_path):
    checkpoint = families.write(families.FAMILIES["qwen2"], tmp_path / "model") / "model.safetensors"
    save_file({name: each for name, each in load_file(checkpoint).items() if name != "lm_head.weight"}, checkpoint)
    with pytest.raises(ConfigError, match=r"no weights for lm_head\.weight"):
        prepared(tmp_path, "qwen2")
