"""Choose the engine, its device and precision, and the memory for its cache.

`EngineKind.on` has an engine's needs by device, and is empty for one that loads no model. `PRECISIONS` has the bytes per
weight of each precision, and `WIDE` names the unquantised ones.
"""

import math
from typing import Literal

import msgspec

from p2prl.engines import (
    AUTO,
    BUILT_IN,
    GIB,
    PRECISIONS,
    TRANSFORMERS,
    WIDE,
    EngineKind,
    find,
    not_installed,
    without_numbers,
)
from p2prl.errors import ConfigError

# Beyond this KV cache size, completions only wait for each other.
MAX_BATCH_TOKENS = {"cpu": 2**16, "cuda": 2**20, "mps": 2**18}
SHARE = {"cpu": 0.5, "cuda": 0.85, "mps": 0.5}  # of the free memory; the trainer and other programs need some too
IDLE_GPU_SHARE = 0.9  # of a card's memory, beside a desktop
REDUCED_SHARE = 0.75  # A cache of at least this share of a roomier one is not worth a restart.
KILL_SHARE = 0.2  # an engine that used a smaller share of free memory wasn't killed for lack of memory
MIN_PROMPT = 32  # tokens that must fit before a completion of full length
LARGE_FROM = 20_000_000  # parameters; a smaller model gains nothing from bfloat16
CPU_STEP_FLOPS = 2**35  # of a decoding step; more rows than this allows only make each completion staler
ROWS = (64, 512)  # bounds of the completions that the transformers engine asks to have in flight
LONG_PROMPT = 4096  # A copy of the base model always leaves the cache room for a group with a prompt of this length.
STATE_COPIES = 2  # vLLM keeps so many of each recurrent state.
STATE_ROOM = 1.5  # transformers keeps one, and needs room to compute a layer's next.
MAX_FLOAT32_HEAD = 128
FALLBACK = "int8"  # where the usual precision is too large


class Wish(msgspec.Struct, frozen=True, kw_only=True):
    """The engine settings requested by the node's config and the recipe.

    `max_batch_tokens`: the KV cache limit learnt from running out of memory; 0 for none. `max_bytes`: the engine's memory
    limit; 0 for its default share of free memory. `splits`: whether a model too large for one GPU may use tensor
    parallelism. `dictated`: whether the recipe prescribes each token's random number. `precisions`: those that the recipe
    allows.

    `may_keep_base`: whether to keep a copy of a LoRA recipe's base model on the GPU. That happens if the cache still holds
    `num_groups` groups.
    """

    engine: str = AUTO
    dtype: str = "auto"
    group_size: int = 8
    max_new_tokens: int = 256
    max_batch_tokens: int = 0
    max_bytes: int = 0
    splits: bool = False
    dictated: bool = False  # verifiable sampling
    precisions: tuple[str, ...] = (*WIDE, FALLBACK)
    may_keep_base: bool = False
    num_groups: int = 1
    image_tokens: int = 0  # A prompt's image takes these tokens, and the tower's activations these bytes.
    image_bytes: int = 0

    @property
    def min_context(self) -> int:
        return self.max_new_tokens + MIN_PROMPT + self.image_tokens


class Machine(msgspec.Struct, frozen=True):
    """The best available device, its memory, and the installed engines. `total_bytes` is 0 for a CPU.

    `num_gpus`: how many such GPUs an engine may use. `dtypes`: those that the device supports. `cpu_dtypes`: those that the
    CPU multiplies natively; empty if unknown.
    """

    device: Literal["cpu", "cuda", "mps"]
    free_bytes: int
    engines: frozenset[str]
    total_bytes: int = 0
    num_gpus: int = 1
    dtypes: tuple[str, ...] = WIDE
    cpu_dtypes: tuple[str, ...] = ()


class Model(msgspec.Struct, frozen=True):
    """A model's shape. `is_folder`: a Hugging Face folder, not the built-in policy. `num_shared`: tied embeddings.

    `num_embedded`: parameters of embeddings, output layer and experts, which stay in bf16 where others are quantised.
    """

    num_parameters: int
    num_layers: int
    num_kv_heads: int
    head_dim: int
    max_positions: int
    is_folder: bool
    num_shared: int = 0
    num_embedded: int = 0
    cache_values: int = 0  # A token has so many keys and values, where they were counted.
    repeated_values: int = 0  # A padded batch copies so many of them at once, when it repeats a layer's for each head.
    state_bytes: int = 0  # Each sequence has recurrent states of this size.

    @property
    def needs_bfloat16(self) -> bool:
        """Whether vLLM's kernels need it. In float32, large heads overflow shared memory, and recurrent layers refuse."""
        return self.head_dim > MAX_FLOAT32_HEAD or self.state_bytes > 0

    def position_bytes(self, dtype: str, *, may_pad: bool = False) -> int:
        """Return the bytes of one token's keys and values."""
        num_values = self.cache_values or 2 * self.num_layers * self.num_kv_heads * self.head_dim
        return (num_values + may_pad * self.repeated_values) * (4 if dtype == "float32" else 2)

    def weights_bytes(self, dtype: str) -> int:
        num_unquantised = 0 if dtype in WIDE else self.num_embedded
        return int(PRECISIONS[dtype] * (self.num_parameters - num_unquantised)) + 2 * num_unquantised


class Plan(msgspec.Struct, frozen=True):
    """The chosen engine and its memory budget. With several GPUs, byte counts are per GPU.

    `batch_tokens`: the KV cache's capacity. `context`: the maximum length of prompt plus completion. `device_share`: the
    fraction of the device's total memory that the engine needs; 0.0 if unknown. `base_bytes`: the size of the base model's
    copy that stays on the GPU; 0 without one.
    """

    engine: str = ""  # "": nothing is planned yet
    device: str = ""
    dtype: str = ""
    weights_bytes: int = 0
    cache_bytes: int = 0
    batch_tokens: int = 0
    context: int = 0
    free_bytes: int = 0
    why: str = ""
    device_share: float = 0.0
    num_gpus: int = 1
    base_bytes: int = 0
    is_reduced: bool = False  # Other programs on the GPU have made this plan worse than that of an idle one.
    state_tokens: int = 0  # A sequence's recurrent states take the room of so many tokens in the cache.

    def is_worse_than(self, other: Plan) -> bool:
        """Compare with a plan for more free memory."""
        is_other_kind = (self.engine, self.dtype, self.base_bytes) != (other.engine, other.dtype, other.base_bytes)
        return is_other_kind or self.batch_tokens < REDUCED_SHARE * other.batch_tokens

    def __str__(self) -> str:
        if not self.dtype:  # nothing is planned, or the engine loads no model
            return self.engine
        where = self.device if self.num_gpus == 1 else f"{self.num_gpus} GPUs, on each"
        return (
            f"{self.engine} on {where} in {self.dtype}: weights {self.weights_bytes / GIB:.2f} GiB, cache "
            f"{self.cache_bytes / GIB:.2f} GiB for {self.batch_tokens} tokens at once, context {self.context}"
            + (f", and {self.base_bytes / GIB:.2f} GiB for a copy of the base model" if self.base_bytes else "")
            + (f" ({self.why})" if self.why else "")
        )


def decide(wish: Wish, machine: Machine, model: Model) -> Plan:
    """Choose the configured engine, or the best built-in one. Raises ConfigError with the reason when none can run."""
    plan = _best_plan(wish, machine, model)
    idle_bytes = int(IDLE_GPU_SHARE * machine.total_bytes) - GIB  # An idle trainer has a CUDA context.
    if idle_bytes <= machine.free_bytes:
        return plan
    idle = _best_plan(wish, msgspec.structs.replace(machine, free_bytes=idle_bytes), model)
    return msgspec.structs.replace(plan, is_reduced=plan.is_worse_than(idle))


def _best_plan(wish: Wish, machine: Machine, model: Model) -> Plan:
    if wish.engine != AUTO:
        choices = [find(wish.engine)]
        why = "asked for"
    else:
        preferred = [kind for kind in BUILT_IN.values() if machine.device in kind.preferred_on]
        choices = [*preferred, TRANSFORMERS]
        why = ""
    attempts = [(kind, wish.dtype, 1) for kind in choices]
    if wish.splits:
        gpu_counts = [count for count in range(2, machine.num_gpus + 1) if model.num_kv_heads % count == 0]
        attempts += [(kind, wish.dtype, count) for kind in choices if kind.splits for count in gpu_counts]
    if wish.dtype == AUTO and FALLBACK in wish.precisions:
        attempts += [(kind, FALLBACK, 1) for kind in choices if FALLBACK in kind.precisions and kind.on]
    for kind, requested_dtype, num_gpus in attempts:
        dtype = _fastest_dtype(kind, wish, machine, model) if requested_dtype == AUTO else requested_dtype
        obstacle = _obstacle(kind, dtype, wish, machine, model)
        if not obstacle and not kind.on:
            return Plan(kind.name, machine.device, why=why)
        plan = None if obstacle else _fit(kind, dtype, why, wish, machine, model, num_gpus)
        if plan is not None:
            return plan
        dtype_hint = "" if wish.dtype == AUTO else "set rollout.dtype = auto, "
        why = obstacle or (
            f"{kind.name} needs more memory for this model than there is ({machine.free_bytes / GIB:.1f} GiB are free, "
            f"{machine.device}): free some, {dtype_hint}or run a recipe with a smaller model"
        )
    raise ConfigError(why)


def _fastest_dtype(kind: EngineKind, wish: Wish, machine: Machine, model: Model) -> str:
    if machine.device not in kind.on:
        return AUTO
    if _is_bound_by_cpu(machine, model) and kind.name in BUILT_IN:
        admitted = [dtype for dtype in machine.cpu_dtypes if dtype in wish.precisions]
        return min(admitted, key=PRECISIONS.__getitem__, default="bfloat16")
    dtype = kind.on[machine.device].dtype
    if machine.device == "mps" and dtype not in wish.precisions:
        return "float32"
    return "float32" if dtype in WIDE and dtype not in machine.dtypes else dtype


def _is_bound_by_cpu(machine: Machine, model: Model) -> bool:
    """Whether a known CPU's matrix products, and not Python, decide the speed."""
    return machine.device == "cpu" and bool(machine.cpu_dtypes) and model.num_parameters >= LARGE_FROM


def _obstacle(kind: EngineKind, dtype: str, wish: Wish, machine: Machine, model: Model) -> str:
    """Return the reason why the engine can't run here, apart from memory; "" when it can."""
    if kind.name not in machine.engines:
        return not_installed(kind)
    if wish.dictated and not kind.takes_numbers:  # it can't sample by given random numbers
        return without_numbers(kind)
    if kind.on and machine.device not in kind.on:
        return f"{kind.name} does not run on this GPU ({machine.device}); set rollout.engine = transformers"
    if not model.is_folder and not kind.runs_builtin:
        return f"{kind.name} can't run the built-in policy; set rollout.engine = transformers"
    if kind.on and dtype not in kind.precisions:
        return f"{kind.name} can't generate in {dtype}; set rollout.engine = transformers"
    if kind.needs_native_dtype and dtype not in machine.dtypes:
        return f"{kind.name} can't generate in {dtype} on this GPU, which is too old for it; set rollout.dtype = auto"
    if (
        kind.needs_native_dtype
        and machine.device == "cuda"
        and "bfloat16" not in machine.dtypes
        and model.needs_bfloat16
    ):
        return f"{kind.name} can't run this model on a GPU without bfloat16; set rollout.engine = transformers"
    if kind.on and dtype not in wish.precisions:
        return f"this recipe takes no rollouts sampled in {dtype}; set rollout.dtype to {' or '.join(wish.precisions)}"
    return ""


def _fit(
    kind: EngineKind, dtype: str, why: str, wish: Wish, machine: Machine, model: Model, num_gpus: int
) -> Plan | None:
    """Size the KV cache for the free memory; None if not even one group fits."""
    needs = kind.on[machine.device]
    device = machine.device
    copied = model.num_shared if kind.copies_shared and device == "cpu" else 0  # it stores tied embeddings twice
    weights_bytes = (model.weights_bytes(dtype) + int(copied * PRECISIONS[dtype])) // num_gpus
    share_bytes = int(SHARE[device] * machine.free_bytes)
    usable = min(share_bytes, wish.max_bytes or share_bytes) - weights_bytes - needs.overhead_bytes - wish.image_bytes
    position_bytes = model.position_bytes(dtype, may_pad=kind is TRANSFORMERS) // num_gpus
    state_bytes = (STATE_ROOM if kind is TRANSFORMERS else STATE_COPIES) * model.state_bytes
    state_tokens = math.ceil(state_bytes / max(1, num_gpus * position_bytes))
    group_states = wish.group_size * state_tokens
    base_bytes = _base_bytes(kind, wish, model, usable, position_bytes) if device == "cuda" and num_gpus == 1 else 0
    usable -= base_bytes
    device_limit = MAX_BATCH_TOKENS[device] + max(wish.group_size, ROWS[0]) * state_tokens
    # A limit may stem from a passing shortage, and must never keep the engine from starting.
    min_tokens = _min_batch_tokens(wish, model.max_positions, needs.block) + group_states
    learnt_limit = max(wish.max_batch_tokens or device_limit, min_tokens)
    batch_tokens = min(device_limit, learnt_limit, usable // max(1, position_bytes))
    # An engine with a paged cache keeps one block for itself.
    num_blocks = max(0, (batch_tokens - group_states) // needs.block - (needs.block > 1))
    context = min(model.max_positions, num_blocks // wish.group_size * needs.block)
    if context < min(model.max_positions, wish.min_context):
        return None
    if needs.compiles and context < model.max_positions:
        # The context is in the key of compiled code, so it must not follow small changes of the free memory.
        step = 2 ** max(0, context.bit_length() - 3)  # round down to three significant bits
        context = max(context // step * step, wish.min_context)
    cache_bytes = batch_tokens * position_bytes
    needed_bytes = weights_bytes + base_bytes + cache_bytes + needs.overhead_bytes + wish.image_bytes
    total_bytes = machine.total_bytes
    share = needed_bytes / total_bytes if total_bytes else 0.0
    return Plan(
        engine=kind.name,
        device=device,
        dtype=dtype,
        weights_bytes=weights_bytes,
        cache_bytes=cache_bytes,
        batch_tokens=batch_tokens,
        context=context,
        free_bytes=machine.free_bytes,
        why=why,
        device_share=share,
        num_gpus=num_gpus,
        base_bytes=base_bytes,
        state_tokens=state_tokens,
    )


def _base_bytes(kind: EngineKind, wish: Wish, model: Model, usable: int, position_bytes: int) -> int:
    """Return the size of the base model's copy, or 0. Generating a batch in two parts would cost more than the copy saves."""
    base_bytes = model.weights_bytes("bfloat16")
    length = max(wish.num_groups * wish.min_context, wish.max_new_tokens + LONG_PROMPT)
    batch_bytes = wish.group_size * (length * position_bytes + wish.num_groups * STATE_COPIES * model.state_bytes)
    fits = base_bytes + batch_bytes <= usable
    return base_bytes if wish.may_keep_base and kind.name in BUILT_IN and fits else 0


def _min_batch_tokens(wish: Wish, context: int, block: int) -> int:
    """Return the size of a cache that holds one group in whole blocks, plus the engine's own block."""
    needed = min(context, wish.min_context)
    return (wish.group_size * -(-needed // block) + (block > 1)) * block


def saturating_rows(device: str, num_parameters: int) -> int:
    """Return the number of concurrent completions beyond which the transformers engine gets no faster."""
    return max(ROWS[0], min(CPU_STEP_FLOPS // (2 * num_parameters), ROWS[1])) if device == "cpu" else ROWS[1]


def after_kill(plan: Plan, wish: Wish) -> int | None:
    """Return a smaller KV cache limit to try after the system killed the engine.

    None if memory can't have been the cause, or if a smaller cache wouldn't hold one group.
    """
    if plan.device != "cpu" or plan.weights_bytes + plan.cache_bytes < KILL_SHARE * plan.free_bytes:
        return None
    min_tokens = _min_batch_tokens(wish, plan.context, find(plan.engine).on[plan.device].block)
    min_tokens += wish.group_size * plan.state_tokens
    return max(min_tokens, plan.batch_tokens // 2) if plan.batch_tokens > min_tokens else None
