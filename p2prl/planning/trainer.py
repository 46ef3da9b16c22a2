"""Estimate a learner's memory from a model's shape and the recipe. Pure, without torch.

A parameter in training costs 2 bytes for its bf16 value, 10 for the rest of its master and Adam's moments, 4 for its
gradient. With LoRA that counts for the adapters alone, and the model costs 2 bytes a parameter, or .56 in 4 bits. Several
GPUs divide all that, but for adapters' values and matrices of 4 bits; each also holds the embeddings and two layers whole.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2prl.engines import PRECISIONS
from p2prl.models.lora_rule import target_names
from p2prl.models.shape import Shape
from p2prl.recipe.sections import LearnerSection, ObjectiveSection

WEIGHT_BYTES = 2
OPTIMISER_BYTES = 10
GRADIENT_BYTES = 4
MAX_LOGITS = 2**24  # in each of the output layer's two float32 buffers
GPU_TILE = 2**23  # values of the output layer that are converted at once: enough to hide the launch of a kernel
MAX_SHARING = 10**9  # trained parameters; see `may_share_prompts`

# Bytes of a token in each layer, for each hidden value, query, key or value, and unit of the gated layer. Counted on the CPU.
SAVED_BYTES = {"float32": (28, 16, 8, 16), "bfloat16": (28, 10.5, 5, 8)}
PASSING_BYTES = {"float32": (0, 8, 4, 8), "bfloat16": (0, 13, 6, 4)}
SCORE_BYTES = {"float32": (32, 16, 8, 12), "bfloat16": (28, 10, 5, 6)}  # inputs and output gradients, for score norms
NORM_BYTES = 8  # less for norms that are not trained, and for queries and keys without any


class MemoryUse(msgspec.Struct, frozen=True, kw_only=True):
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
    layers = shape.linear_layers
    names = target_names(learner.lora.targets, {layer.name for layer in layers}, shape.all_linear)
    return sum(learner.lora.rank * (each.inputs + each.outputs) * each.number for each in layers if each.name in names)


def may_share_prompts(learner: LearnerSection, trained: int) -> bool:
    """Return whether a prompt may be run once for all its completions. The number of GPUs has no say: it changes no result.

    A second gradient then waits for the prompt's backward pass, whole on each GPU. Checkpointed layers keep no cache.
    """
    return trained <= MAX_SHARING and not learner.gradient_checkpointing


def needs_norms(objective: ObjectiveSection) -> bool:
    """Return whether a built-in objective needs score norms. Asking the objective itself would take torch."""
    baseline = objective.options.get("baseline", objective.baseline)
    return objective.name == "vcpo" or (objective.name == "gepo_vcpo" and baseline == "min_variance")


def learner_memory_use(
    shape: Shape,
    learner: LearnerSection,
    num_tokens: int,
    num_sampled: int = 0,
    *,
    leads: bool = True,
    norms: bool = False,
    num_gpus: int = 1,
) -> MemoryUse:
    """Return each GPU's memory in a step whose passes have `num_tokens` tokens, when it needs most: in its second pass.

    `num_sampled` of them are of completions; 0: nearly all. Only a learner that `leads` has the optimiser. `norms`: score
    norms.
    """
    trained = num_trained(shape, learner)
    lasting, passing = _activation_bytes(shape, learner, norms)
    logits = _logit_bytes(shape, learner, num_sampled or num_tokens)
    weights = WEIGHT_BYTES * shape.size
    in_layers = shape.size - shape.num_outside - shape.num_in_experts
    if learner.training == "lora" and shape.is_rounded:
        weights -= int((WEIGHT_BYTES - PRECISIONS["nf4"]) * in_layers)
    elif num_gpus > 1:
        whole = shape.num_outside + 2 * in_layers // shape.num_layers + shape.num_in_experts
        weights = (weights - WEIGHT_BYTES * shape.num_in_experts) // num_gpus + WEIGHT_BYTES * whole
    weights += WEIGHT_BYTES * shape.num_in_experts  # they are held in float32, and whole on each GPU
    if learner.training == "lora":
        weights += WEIGHT_BYTES * trained
    activations = num_tokens * lasting + max(0, num_tokens * passing - logits)  # logits come before the layers' turn
    if num_gpus > 1 and not norms and may_share_prompts(learner, trained):
        activations = max(activations, GRADIENT_BYTES * trained - logits)  # the second gradient grows as they go
    return MemoryUse(
        weights=weights,
        gradients=GRADIENT_BYTES * trained // num_gpus,
        optimiser=OPTIMISER_BYTES * trained * leads // num_gpus,
        activations=activations,
        logits=logits,
    )


def _activation_bytes(shape: Shape, learner: LearnerSection, norms: bool) -> tuple[int, int]:
    """Return the bytes of a token that last through a pass, and those that a layer adds in its turn of the backward pass."""
    matrices = shape.matrices
    sizes = (shape.hidden, matrices["q_proj"][1], 2 * matrices["k_proj"][1], shape.intermediate)

    def in_layer(each: Sequence[float], less: Sequence[float] = (0, 0, 0, 0)) -> int:
        return round(sum(size * (num_bytes - saved) for size, num_bytes, saved in zip(sizes, each, less, strict=True)))

    compute = "float32" if learner.compute == "auto" else learner.compute  # which needs more
    is_frozen = learner.training == "lora"
    are_plain = not shape.has_head_norms
    saved = in_layer(
        SAVED_BYTES[compute], (NORM_BYTES * is_frozen, NORM_BYTES * are_plain, NORM_BYTES * are_plain / 2, 0)
    )
    passing = in_layer(PASSING_BYTES[compute])
    lasting = saved
    if learner.gradient_checkpointing:
        passing = passing + saved - 4 * shape.hidden
        lasting = 4 * shape.hidden
    if norms:  # what they keep takes the place of what the backward pass frees
        untrained = NORM_BYTES * (is_frozen or are_plain)
        kept = in_layer(SCORE_BYTES[compute], (2 * NORM_BYTES * is_frozen, untrained, untrained / 2, 0))
        more = max(0, kept - lasting)
        lasting = lasting + more
        passing = max(0, passing - more)
    return shape.num_layers * lasting, passing


def _logit_bytes(shape: Shape, learner: LearnerSection, num_sampled: int) -> int:
    """Return the memory of a slice of logits with a tile of the output layer, or else of that layer's gradients."""
    at_once = max(shape.vocab_size, min(num_sampled * shape.vocab_size, MAX_LOGITS))
    backward = at_once + 2 * shape.num_embedded if learner.training == "full" else 0
    return 4 * max(2 * at_once + min(shape.num_embedded, GPU_TILE), backward)


NAME = "pass-size"
MIN_TOKENS = 64
FLOPS = {"cpu": 380 * 10**9, "cuda": 2**46}  # of a pass that is long enough: a longer one only needs more memory


def long_enough(device: str, num_parameters: int, needs_norms: bool = False) -> int:
    """Return the tokens beyond which a pass is no faster.

    Score norms get twice as many, since the pieces of a group that is cut run twice, all but one.
    """
    return max(MIN_TOKENS, (1 + needs_norms) * FLOPS.get(device, 2**46) // (6 * num_parameters))


def long_enough_for(module: Any, device: str, needs_norms: bool = False) -> int:
    return long_enough(device, sum(parameter.numel() for parameter in module.parameters()), needs_norms)


class MicroBatchSize:
    """The most tokens of one forward pass on this machine: what the recipe allows, less where memory ran out.

    Invariant: gradients are sums over passes, so their size changes no result but by rounding.
    """

    def __init__(self, folder: Path, device: str, most: int) -> None:
        self._path = folder / NAME
        self._device = device
        self.tokens = min(most, self._known().get(device, most))

    def halve(self) -> bool:
        """Remember half of the tokens for this device; return whether that is possible."""
        if self.tokens < 2 * MIN_TOKENS:
            return False
        self.tokens //= 2
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path.write_bytes(msgspec.json.encode(self._known() | {self._device: self.tokens}))
        return True

    def _known(self) -> dict[str, int]:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=dict[str, int])
        except (OSError, msgspec.MsgspecError):  # none yet, or damaged: it is learnt again
            return {}
