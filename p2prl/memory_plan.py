"""Reckon a learner's memory from a model's shape and the recipe. Pure, without torch.

In: a `Shape`, the recipe's [learner], the tokens of one pass. Out: bytes by part, at the moment when most are held.

A parameter in training costs 2 bytes for its bf16 value, 10 for the rest of its master and Adam's moments, 4 for its
gradient. With LoRA that counts for the adapters alone, and the model costs 2 bytes a parameter, or .56 in 4 bits.
"""

import msgspec

from p2prl.engines import PRECISIONS
from p2prl.models.shape import Shape
from p2prl.recipe_sections import LearnerSection

WEIGHT_BYTES, OPTIMISER_BYTES, GRADIENT_BYTES = 2, 10, 4
MAX_LOGITS = 2**25  # at once, in float32

# Bytes of a token in each layer, for each hidden value, query, key or value, and unit of the gated layer. Counted on the CPU.
SAVED_BYTES = {"float32": (28, 16, 8, 16), "bfloat16": (28, 10.5, 5, 8)}
PASSING_BYTES = {"float32": (0, 8, 4, 8), "bfloat16": (0, 13, 6, 4)}
NORM_BYTES = 8  # less for norms that are not trained, and for queries and keys without any


class Parts(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes by what they hold. `other`: what a process needs apart from its model."""

    weights: int = 0
    cache: int = 0
    gradients: int = 0
    optimiser: int = 0
    activations: int = 0
    logits: int = 0
    other: int = 0

    @property
    def total(self) -> int:
        return sum(msgspec.structs.astuple(self))


def num_trained(shape: Shape, learner: LearnerSection) -> int:
    """Return how many parameters get gradients."""
    if learner.training == "full":
        return shape.size
    matrices, rank = shape.matrices, learner.lora.rank
    return shape.num_layers * sum(rank * sum(matrices[name]) for name in learner.lora.targets if name in matrices)


def learner_parts(
    shape: Shape, learner: LearnerSection, num_tokens: int, num_drawn: int = 0, leads: bool = True
) -> Parts:
    """Return the memory of a step whose passes have `num_tokens` tokens, when it needs most: in its second pass.

    `num_drawn` of them are of answers; 0: nearly all. Only a learner that `leads` has the optimiser.
    """
    trained = num_trained(shape, learner)
    lasting, passing = _activation_bytes(shape, learner)
    logits = _logit_bytes(shape, learner, num_drawn or num_tokens)
    weights = WEIGHT_BYTES * shape.size
    if learner.training == "lora":
        saved = (WEIGHT_BYTES - PRECISIONS["nf4"]) * (shape.size - shape.num_outside) if shape.is_rounded else 0
        weights += WEIGHT_BYTES * trained - int(saved)
    return Parts(
        weights=weights,
        gradients=GRADIENT_BYTES * trained,
        optimiser=OPTIMISER_BYTES * trained * leads,
        activations=num_tokens * lasting + max(0, num_tokens * passing - logits),  # logits come before the layers' turn
        logits=logits,
    )


def _activation_bytes(shape: Shape, learner: LearnerSection) -> tuple[int, int]:
    """Return the bytes of a token that wait for the backward pass, and those that a layer adds in its turn there."""
    matrices = shape.matrices
    sizes = (shape.hidden, matrices["q_proj"][1], 2 * matrices["k_proj"][1], shape.intermediate)
    saved = list(SAVED_BYTES[learner.compute])
    if learner.training == "lora":
        saved[0] -= NORM_BYTES
    if not shape.has_head_norms:
        saved[1], saved[2] = saved[1] - NORM_BYTES, saved[2] - NORM_BYTES / 2
    in_layer = round(sum(size * num_bytes for size, num_bytes in zip(sizes, saved, strict=True)))
    passing = round(
        sum(size * num_bytes for size, num_bytes in zip(sizes, PASSING_BYTES[learner.compute], strict=True))
    )
    if learner.gradient_checkpointing:
        return 4 * shape.num_layers * shape.hidden, in_layer - 4 * shape.hidden + passing
    return shape.num_layers * in_layer, passing


def _logit_bytes(shape: Shape, learner: LearnerSection, num_drawn: int) -> int:
    """Return the memory of a slice of tokens: two values a logit, then one, and the output layer with its gradient."""
    at_once = max(shape.vocab_size, min(num_drawn * shape.vocab_size, MAX_LOGITS))
    backward = at_once + 2 * shape.num_embedded if learner.training == "full" else 0
    return 4 * max(2 * at_once + shape.num_embedded, backward)
