"""Count the bytes that cross between RAM and a GPU in a step, and estimate the time of that and of merging. Pure.

Engine and trainer take turns on a GPU that has no room for both. In full training, weights and optimiser then wait in RAM,
so a step moves 14 times the model's size. With LoRA, each of the two uploads the base model. Audits, checks, shared steps
and `objective.kl_base` can add further uploads.
"""

from p2prl.models.shape import Shape
from p2prl.planning.engine import Plan
from p2prl.planning.trainer import (
    GRADIENT_BYTES,
    OPTIMISER_BYTES,
    WEIGHT_BYTES,
    model_bytes,
    num_trained,
)
from p2prl.recipe.sections import LearnerSection

BUS_BYTES = 10e9  # per second, between RAM and GPU
ADAPTER_BYTES = 4  # A trainer holds its adapters in float32.
MERGE_BYTES = 80  # An uncompiled merge reads and writes so many bytes of the GPU's memory for each weight.
DEQUANTISE_BYTES = 2.6  # Turning a weight of 4 bits into bf16 reads and writes so many.


def engine_bytes(shape: Shape, learner: LearnerSection, engine: Plan) -> int:
    """Return the bytes of loading a version."""
    is_base_uploaded = learner.training == "lora" and not engine.base_bytes
    return WEIGHT_BYTES * (num_trained(shape, learner) + is_base_uploaded * shape.size)


def trainer_bytes(shape: Shape, learner: LearnerSection, *, is_shared: bool = False) -> int:
    """Return the bytes of a turn. A step that `is_shared` has two requests, between which its gradient lies in RAM."""
    is_lora = learner.training == "lora"
    value_bytes = ADAPTER_BYTES if is_lora else WEIGHT_BYTES
    round_trips = value_bytes + OPTIMISER_BYTES + is_shared * (value_bytes + GRADIENT_BYTES)
    uploaded = model_bytes(shape, learner) if is_lora else 0
    return uploaded + (2 * round_trips + value_bytes) * num_trained(shape, learner)


def merge_s(shape: Shape, learner: LearnerSection, bytes_per_s: float) -> float:
    """Return the time in which a GPU with this memory bandwidth merges a version's adapters."""
    return MERGE_BYTES * shape.num_in_layers / bytes_per_s if learner.training == "lora" else 0.0


def unpack_s(shape: Shape, learner: LearnerSection, bytes_per_s: float, *, has_residuals: bool) -> float:
    """Return the time in which a pass over a base in 4 bits makes its matrices. See `trainer/model/adapters.py`."""
    if learner.training != "lora" or not shape.is_quantised:
        return 0.0
    merges = learner.compute != "bfloat16" or not has_residuals
    return (DEQUANTISE_BYTES + MERGE_BYTES * merges) * shape.num_in_layers / bytes_per_s
