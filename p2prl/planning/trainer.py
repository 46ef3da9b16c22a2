"""Estimate a learner's memory from a model's shape and the recipe. Pure, without torch.

A trained parameter costs 2 bytes for its bf16 value, 10 for the rest of its master weight and Adam's moments, and 4 for its
gradient. With LoRA that applies only to the adapters, and the base model costs 2 bytes per parameter, or 0.56 in 4 bits.
Several GPUs shard all of this except adapter values and 4-bit matrices; each also holds the embeddings and two unsharded
layers.

Some objectives need score norms: the norm of the gradient of each completion's log-prob. These take extra memory.
"""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2prl.engines import PRECISIONS
from p2prl.models.lora_rule import target_names
from p2prl.models.shape import Shape
from p2prl.planning.engine import MIN_PROMPT
from p2prl.recipe import Recipe
from p2prl.recipe.sections import LearnerSection, ObjectiveSection

WEIGHT_BYTES = 2
OPTIMISER_BYTES = 10
GRADIENT_BYTES = 4
MAX_LOGITS = 2**24  # in each of the output layer's two float32 buffers
FUSED_LOGITS = 2**26  # of a frozen output layer on tensor cores: enough tokens to pay for reading its weights
GPU_TILE = 2**23  # values of the output layer that are converted at once: enough to hide the launch of a kernel
MAX_SHARING = 10**9  # trained parameters; see `may_share_prompts`

# Activation bytes per token and layer, for each element of (hidden state, queries, keys and values, MLP). Measured on a
# CPU. SAVED_BYTES are kept for the backward pass, and TRANSIENT_BYTES exist only while it is in that layer.
SAVED_BYTES = {"float32": (28, 16, 8, 16), "bfloat16": (28, 10.5, 5, 8)}
TRANSIENT_BYTES = {"float32": (0, 8, 4, 8), "bfloat16": (0, 13, 6, 4)}
SCORE_BYTES = {"float32": (32, 16, 8, 12), "bfloat16": (28, 10, 5, 6)}  # inputs and output gradients, for score norms
NORM_BYTES = 8  # subtracted for frozen normalisation layers, and for queries and keys that have none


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
    return sum(
        learner.lora.rank * (linear.inputs + linear.outputs) * linear.number
        for linear in layers
        if linear.name in names
    )


def may_share_prompts(learner: LearnerSection, trained: int) -> bool:
    """Whether a prompt may run once for all its completions. The number of GPUs is ignored, so that it changes no result.

    Sharing keeps a second, unsharded gradient on each GPU until the prompt's backward pass. It also needs a KV cache, which
    checkpointed layers don't keep.
    """
    return trained <= MAX_SHARING and not learner.gradient_checkpointing


def needs_norms(objective: ObjectiveSection) -> bool:
    """Return whether a built-in objective needs score norms. Asking the objective itself would take torch."""
    baseline = objective.options.get("baseline", objective.baseline)
    return objective.name == "vcpo" or (objective.name == "gepo_vcpo" and baseline == "min_variance")


def model_bytes(shape: Shape, learner: LearnerSection, num_gpus: int = 1) -> int:
    """Return the bytes of a trainer's model on each GPU, without adapters."""
    weights = WEIGHT_BYTES * shape.num_in_trainer
    widened = shape.counts.trainer_bytes - weights if shape.counts else WEIGHT_BYTES * shape.num_in_experts
    in_layers = shape.num_in_layers
    if learner.training == "lora" and shape.is_quantised:  # the base model is in 4 bits
        weights -= int((WEIGHT_BYTES - PRECISIONS["nf4"]) * in_layers)
    elif num_gpus > 1:
        unsharded = shape.num_in_trainer - in_layers + 2 * in_layers // shape.num_layers
        weights = (weights - WEIGHT_BYTES * shape.num_in_experts) // num_gpus + WEIGHT_BYTES * unsharded
    return weights + widened  # Experts are held in float32, and whole on each GPU.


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
    """Return each GPU's peak memory for micro-batches of `num_tokens`. The peak comes in a step's second micro-batch.

    `num_sampled`: how many are completion tokens; 0 means nearly all. Only a learner that `leads` holds the optimiser.
    `norms`: whether score norms are computed.
    """
    trained = num_trained(shape, learner)
    retained, transient = _activation_bytes(shape, learner, norms)
    logits = _logit_bytes(shape, learner, num_sampled or num_tokens)
    weights = model_bytes(shape, learner, num_gpus)
    if learner.training == "lora":
        weights += WEIGHT_BYTES * trained
    # The logits are freed before the layers' backward pass.
    activations = num_tokens * retained + max(0, num_tokens * transient - logits)
    if num_gpus > 1 and not norms and may_share_prompts(learner, trained):
        # The second gradient grows as activations are freed.
        activations = max(activations, GRADIENT_BYTES * trained - logits)
    return MemoryUse(
        weights=weights,
        gradients=GRADIENT_BYTES * trained // num_gpus,
        optimiser=OPTIMISER_BYTES * trained * leads // num_gpus,
        activations=activations,
        logits=logits,
    )


def _activation_bytes(shape: Shape, learner: LearnerSection, norms: bool) -> tuple[int, int]:
    """Return activation bytes per token: those retained for the backward pass, and the transient peak within one layer."""
    matrices = shape.matrices
    sizes = (shape.hidden, matrices["q_proj"][1], 2 * matrices["k_proj"][1], shape.intermediate)

    def in_layer(bytes_per_element: Sequence[float], savings: Sequence[float] = (0, 0, 0, 0)) -> int:
        return round(
            sum(
                size * (num_bytes - saved)
                for size, num_bytes, saved in zip(sizes, bytes_per_element, savings, strict=True)
            )
        )

    compute = "float32" if learner.compute == "auto" else learner.compute  # which needs more
    is_frozen = learner.training == "lora"
    lacks_qk_norm = not shape.has_head_norms
    saved = in_layer(
        SAVED_BYTES[compute], (NORM_BYTES * is_frozen, NORM_BYTES * lacks_qk_norm, NORM_BYTES * lacks_qk_norm / 2, 0)
    )
    transient = in_layer(TRANSIENT_BYTES[compute])
    retained = saved
    outside = 0
    if shape.counts:
        in_layers, saved, outside = shape.counts.saved[learner.training][compute]
        retained = in_layers // shape.num_layers
    if learner.gradient_checkpointing:  # only each layer's float32 input is kept
        transient = transient + saved - 4 * shape.hidden
        retained = 4 * shape.hidden
    if norms:  # tensors kept for score norms reuse the memory that the backward pass frees
        untrained = NORM_BYTES * (is_frozen or lacks_qk_norm)
        kept = in_layer(SCORE_BYTES[compute], (2 * NORM_BYTES * is_frozen, untrained, untrained / 2, 0))
        extra = max(0, kept - retained)
        retained = retained + extra
        transient = max(0, transient - extra)
    return shape.num_layers * retained + outside, transient


def _logit_bytes(shape: Shape, learner: LearnerSection, num_sampled: int) -> int:
    """Return the memory of a slice of logits with a tile of the output layer, or else of that layer's gradients."""
    at_once = max(shape.vocab_size, min(num_sampled * shape.vocab_size, MAX_LOGITS))
    backward = at_once + 2 * shape.num_embedded if learner.training == "full" else 0
    tiled = 4 * max(2 * at_once + min(shape.num_embedded, GPU_TILE), backward)  # float32
    may_fuse = learner.training == "lora" and learner.compute == "bfloat16"
    return max(tiled, may_fuse * (4 + 2) * min(num_sampled * shape.vocab_size, FUSED_LOGITS))  # with their gradient


NAME = "pass-size"  # the file in which `MicroBatchSize` is saved
MIN_TOKENS = 64
PATIENCE = 16  # gradients that must fit before a reduced micro-batch doubles
MAX_PATIENCE = 4096
CHECKPOINTED_GROWTH = 6  # With gradient checkpointing, a token of Qwen3 needs at most a sixth of the memory.
MAX_GROWTH = 4  # of a micro-batch beyond its saturating size; see `fastest_tokens`
FLOPS = {"cpu": 520 * 10**9, "cuda": 2**49}  # per micro-batch, enough to saturate the device


def saturating_tokens(device: str, num_parameters: int, needs_norms: bool = False) -> int:
    """Return the micro-batch size, in tokens, beyond which throughput stops improving.

    It doubles with score norms, because all but one of the micro-batches of a split group then run twice.
    """
    # Forward and backward take 6 FLOPs per parameter and token.
    return max(MIN_TOKENS, (1 + needs_norms) * FLOPS.get(device, FLOPS["cuda"]) // (6 * num_parameters))


def saturating_tokens_for(module: Any, device: str, needs_norms: bool = False) -> int:
    """Like `saturating_tokens`, for a torch module. Its quantised matrices count, although they are not parameters."""
    quantised = (layer for name, layer in module.named_modules() if name.endswith(".quantised"))
    num_values = sum(weight.shape.numel() for weight in (*module.parameters(), *quantised))
    return saturating_tokens(device, num_values, needs_norms)


def runs_split_groups_twice(objective: ObjectiveSection) -> bool:
    """Whether this is a default objective, which needs a whole group's log-probs before its first backward pass."""
    return objective.name in ("gepo_token", "gepo_explore")


def fastest_tokens(device: str, saturating: int, recipe: Recipe) -> int:
    """Return the best micro-batch size where memory allows it. On a CPU, it grows so that a group need not be split."""
    if device != "cpu" or not runs_split_groups_twice(recipe.objective):
        return saturating
    group_tokens = MIN_PROMPT + recipe.sampling.group_size * recipe.max_completion_tokens
    return group_tokens if saturating < group_tokens <= MAX_GROWTH * saturating else saturating


def checkpointed_tokens(limit: int, best: int, longest: int) -> int:
    """Return a GPU's micro-batch size with gradient checkpointing, or 0 if it needs none.

    It needs that while memory holds its `limit` below the `best` size, and below the `longest` sequence.
    """
    return min(best, CHECKPOINTED_GROWTH * limit) if limit < min(best, longest) else 0


class MicroBatchSize:
    """The micro-batch token limit on this machine: the recipe's, lowered and saved whenever memory runs out.

    It grows again, since the memory may have been another program's. Each growth that fails doubles the wait for the next.
    Gradients are summed over micro-batches, so their size affects results only through rounding.
    """

    def __init__(self, folder: Path, device: str, max_tokens: int) -> None:
        self._path = folder / NAME
        self._device = device
        self.tokens = min(max_tokens, self._read_saved().get(device, max_tokens))
        self._max_tokens = max_tokens
        self._patience_key = f"{device} patience"
        self._patience = self._read_saved().get(self._patience_key, PATIENCE)
        self._num_worked = 0

    def halve(self) -> bool:
        """Halve the limit and save it for this device. Return False if it is too small to halve."""
        if self.tokens < 2 * MIN_TOKENS:
            return False
        self._patience = self._read_saved().get(self._patience_key, self._patience)
        self._set(self.tokens // 2, self._patience)
        return True

    def restore(self, tokens: int) -> None:
        """Go back to an earlier limit, after halving did not help."""
        self._set(tokens, self._patience)

    def worked(self) -> None:
        """Count a gradient that fitted into memory."""
        self._num_worked += 1
        if self.tokens < self._max_tokens and self._num_worked >= self._patience:
            # The longer wait is saved in advance, because the process may not survive the attempt.
            self._set(min(2 * self.tokens, self._max_tokens), min(2 * self._patience, MAX_PATIENCE))
        elif self._num_worked == 4 * self._patience and self._read_saved().get(self._patience_key, 0) > PATIENCE:
            self._patience = PATIENCE  # the shortage is over
            self._set(self.tokens, PATIENCE)

    def _set(self, tokens: int, patience: int) -> None:
        self.tokens = tokens
        self._num_worked = 0
        saved = self._read_saved() | {self._device: tokens, self._patience_key: patience}
        with contextlib.suppress(OSError):  # on a full disk, the limit holds for this process only
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._path.write_bytes(msgspec.json.encode(saved))

    def _read_saved(self) -> dict[str, int]:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=dict[str, int])
        except OSError, msgspec.MsgspecError:  # none yet, or damaged: it is learnt again
            return {}
