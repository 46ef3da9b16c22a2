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
from transformers.initialization import no_init_weights

from benchmarks.gpu.fake_cuda import FakeCuda
from benchmarks.gpu.model_configs import config_of
from p2prl.models import architecture, state
from p2prl.models.load import ModelFiles
from p2prl.models.tensors import DTYPES

HASH = b"h" * 32


def write_shapes(path: Path, shapes: dict[str, Sequence[int]]) -> Path:
    _write(path, [state.Payload(name, tuple(shape), bytes) for name, shape in shapes.items()], {})
    return path


def without_weights(*args: object, build=architecture.without_weights) -> torch.nn.Module:
    """Don't count the parameters, which are dropped before any of their pages is touched."""
    with _disable_current_modes():
        return build(*args)


def skeleton(model: str) -> torch.nn.Module:
    """Return a model whose parameters have no memory."""
    with no_init_weights():
        module = without_weights(config_of(model), torch.bfloat16)
    module.tie_weights()
    return module


def install(gpu: FakeCuda, title: str, folder: Path) -> ModelFiles:
    """Make every model source mean the model with this title, for the rest of the process."""
    model = skeleton(title)
    model.config.save_pretrained(folder)
    shapes = {name: weight.shape for name, weight in model.named_parameters()}
    buffers = {name: buffer.shape for name, buffer in architecture.stored_buffers(model).items()}
    files = ModelFiles(folder, write_shapes(folder / "model.safetensors", shapes | buffers), HASH)

    def from_folder(_: Path, dtype: torch.dtype) -> torch.nn.Module:
        assert dtype == torch.bfloat16, "transformers maps a file only in its own dtype"
        module = skeleton(title)
        for name, size in shapes.items():
            layer, _, key = name.rpartition(".")
            setattr(module.get_submodule(layer), key, torch.nn.Parameter(gpu.mapped(size, dtype)))
        module.tie_weights()
        return module

    replacements = {
        "models.load._from_folder": from_folder,
        "models.architecture.without_weights": without_weights,
        "models.reference.without_weights": without_weights,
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
