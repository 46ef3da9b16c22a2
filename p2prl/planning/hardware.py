"""Measure this machine and read a model's shape, in the engine process, to plan its memory."""

from pathlib import Path

import msgspec
import psutil

from p2prl.engines import installed
from p2prl.errors import ConfigError
from p2prl.models.builtin import HIDDEN_SIZE, MAX_POSITIONS, NUM_HEADS, NUM_LAYERS
from p2prl.models.load import ModelFiles
from p2prl.models.shape import BUILTIN, Shape, prepared_shape
from p2prl.models.state import open_state
from p2prl.planning.engine import Machine, Model
from p2prl.runtime.accelerator import cpu_dtypes, query_gpus
from p2prl.runtime.cgroups import CGROUP, memory_limits


def measure(device: str = "auto", splits: bool = False) -> Machine:
    """Raise ConfigError when `device` is "cuda" and no GPU responds. `splits`: measure all GPUs, not only the first."""
    import torch

    gpus = () if device == "cpu" else query_gpus(None if splits else 1).gpus
    if gpus and not any(gpu.error for gpu in gpus):
        smallest = min(gpus, key=lambda gpu: gpu.free_bytes)
        dtypes = min((gpu.dtypes for gpu in gpus), key=len)
        return Machine(
            device="cuda",
            free_bytes=smallest.free_bytes,
            engines=installed(),
            total_bytes=smallest.total_bytes,
            num_gpus=len(gpus),
            dtypes=dtypes,
        )
    if device == "cuda":
        raise ConfigError("the GPU that generated here is gone: look at nvidia-smi and the system's log, then restart")
    # On an Apple GPU, which shares the processor's memory, this is untested.
    kind = "mps" if device == "auto" and torch.backends.mps.is_available() else "cpu"
    return Machine(kind, free_memory(), installed(), cpu_dtypes=cpu_dtypes())


def free_memory(cgroup: Path = CGROUP) -> int:
    """Return the free memory in bytes, within the limit of a container."""
    return min([psutil.virtual_memory().available, *(limit.free_bytes for limit in memory_limits(cgroup))])


def describe(files: ModelFiles) -> Model:
    if files.folder is not None:
        return model_of(prepared_shape(files.folder, f"the model in {files.folder}"))
    # Only the built-in model has no folder. Its weights are bf16, 2 bytes each.
    with open_state(files.weights) as (entries, _):
        num_parameters = sum((entry.end - entry.begin) // 2 for entry in entries)
    return Model(
        num_parameters=num_parameters,
        num_layers=NUM_LAYERS,
        num_kv_heads=NUM_HEADS,
        head_dim=HIDDEN_SIZE // NUM_HEADS,
        max_positions=MAX_POSITIONS,
        is_folder=False,
    )


def model_of(shape: Shape) -> Model:
    model = Model(
        num_parameters=shape.size,
        num_layers=shape.num_layers,
        num_kv_heads=shape.num_kv_heads,
        head_dim=shape.head_dim,
        max_positions=shape.max_positions,
        is_folder=shape != BUILTIN,
        num_shared=shape.num_embedded if shape.is_tied else 0,
        num_embedded=shape.num_outside + shape.num_in_experts,  # never quantised: embeddings, output layer, experts
    )
    if (counts := shape.counts) is None:
        return model
    return msgspec.structs.replace(
        model,
        num_embedded=shape.size - counts.num_quantisable,
        cache_values=counts.cache_values,
        repeated_values=0 if counts.is_packed else 2 * shape.num_heads * shape.head_dim,
        state_bytes=counts.state_bytes,
    )
