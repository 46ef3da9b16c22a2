"""Weight files for fake tensors: they have real headers, and holes in place of their values."""

import math
import struct
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import _disable_current_modes
from transformers import Qwen3Config
from transformers.initialization import no_init_weights

from benchmarks.gpu.fake_cuda import FakeCuda
from p2prl.models import architecture, state
from p2prl.models.load import ModelFiles
from p2prl.models.shape import Shape
from p2prl.models.tensors import DTYPES

HASH = b"h" * 32


def write_shapes(path: Path, shapes: dict[str, Sequence[int]]) -> Path:
    _write(path, [state.Payload(name, tuple(shape), bytes) for name, shape in shapes.items()], {})
    return path


def skeleton(shape: Shape) -> torch.nn.Module:
    """Return a Qwen3 whose parameters have no memory."""
    config = Qwen3Config(
        vocab_size=shape.vocab_size,
        hidden_size=shape.hidden,
        intermediate_size=shape.intermediate,
        num_hidden_layers=shape.num_layers,
        num_attention_heads=shape.num_heads,
        num_key_value_heads=shape.num_kv_heads,
        head_dim=shape.head_dim,
        tie_word_embeddings=shape.is_tied,
        max_position_embeddings=2**20,  # so that two rows can fill any cache
    )
    with _disable_current_modes(), no_init_weights():
        module = architecture.without_weights(config, torch.bfloat16)
    module.tie_weights()
    return module


def install(gpu: FakeCuda, shape: Shape, folder: Path) -> ModelFiles:
    """Make every model source mean a Qwen3 of this shape, for the rest of the process."""
    model = skeleton(shape)
    model.config.save_pretrained(folder)
    shapes = {name: weight.shape for name, weight in model.named_parameters()}
    files = ModelFiles(folder, write_shapes(folder / "model.safetensors", shapes), HASH)

    def from_folder(_: Path, dtype: torch.dtype) -> torch.nn.Module:
        assert dtype == torch.bfloat16, "transformers maps a file only in its own dtype"
        module = skeleton(shape)
        for name, size in shapes.items():
            module.get_submodule(name.removesuffix(".weight")).weight = torch.nn.Parameter(gpu.mapped(size, dtype))
        module.tie_weights()
        return module

    replacements = {
        "models.load._from_folder": from_folder,
        "models.state._write": _write,
        "models.tensors.tensor_of": gpu.without_values()(_tensor_of),
        "models.packed_attention.scaled_dot_product_attention": torch.nn.functional.scaled_dot_product_attention,
        "rollout.decoding.step.scaled_dot_product_attention": torch.nn.functional.scaled_dot_product_attention,
        "trainer.checkpoint.hash_of": lambda _: HASH,
        "trainer.model.fast_path_checks.TOLERANCE": math.inf,
        "trainer.model.lm_head._is_last": lambda *_: True,
        "trainer.trainer.reserve": lambda *_: None,
    }
    for name in (
        "models.load",
        "rollout.transformers_engine",
        "trainer.model.policy",
        "trainer.model.fast_path_checks",
    ):
        replacements[f"{name}.prepare"] = lambda *_: files
    for name, replacement in replacements.items():
        mock.patch(f"p2prl.{name}", replacement).start()
    torch.from_file = lambda _, shared, size, dtype: gpu.mapped((size,), dtype)
    FakeTensor.numpy = lambda tensor: SimpleNamespace(data=tensor, tolist=tensor.tolist)
    return files


def _write(path: Path, payloads: Sequence[state.Payload], metadata: dict[str, str]) -> bytes:
    ordered = sorted(payloads, key=lambda payload: payload.name)
    header = state._header(ordered, metadata)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.truncate(file.tell() + sum(payload.num_bytes for payload in ordered))
    for payload in ordered:
        _content = payload.read()  # it lives until the next one is read, as in the real function
    return HASH


def _tensor_of(payload: state.Payload) -> torch.Tensor:
    """Make two copies, as the real function does."""
    return torch.empty(payload.shape, dtype=DTYPES[payload.dtype]).clone()
