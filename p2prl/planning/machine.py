"""Plan what a machine can do for a recipe: its roles, the memory of engine and learner, times, disk and traffic.

Engine and learner work side by side on a GPU with room for both. Otherwise they take turns, so each may fill it; the
learner's state is offloaded to RAM in between. On a CPU both are in memory at once.

Times are estimated from a GPU's published peak figures, so trust only their order of magnitude.
A version is the weights after one training step. Several learners (a committee) may share a step's gradient; only their
leader holds the optimiser.
"""

import math
import platform
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil

from p2prl.config import NodeConfig
from p2prl.engines import GIB, TRANSFORMERS, WIDE, installed
from p2prl.errors import ConfigError
from p2prl.models.shape import Shape
from p2prl.planning import transfers
from p2prl.planning.engine import (
    IDLE_GPU_SHARE,
    LONG_PROMPT,
    MIN_PROMPT,
    SHARE,
    Machine,
    Model,
    Plan,
    Wish,
    decide,
    saturating_rows,
)
from p2prl.planning.hardware import free_memory, model_of
from p2prl.planning.images import image_cost
from p2prl.planning.resources import child_threads, delta_share, min_free_bytes, torchrun_world_size
from p2prl.planning.trainer import (
    GRADIENT_BYTES,
    WEIGHT_BYTES,
    MemoryUse,
    checkpointed_tokens,
    fastest_tokens,
    learner_memory_use,
    needs_norms,
    num_trained,
    runs_split_groups_twice,
    saturating_tokens,
)
from p2prl.planning.transfers import BUS_BYTES
from p2prl.recipe import Recipe
from p2prl.runtime import memory_files
from p2prl.runtime.accelerator import cpu_dtypes, first_gpu, gpus
from p2prl.runtime.cgroups import CGROUP, memory_limits

GPU_OVERHEAD = GIB
CPU_OVERHEAD = GIB // 2  # of a process with torch, apart from its model
GROWTH_SHARE = 0.5  # of the free RAM, for a trainer that keeps groups whole; versions and checkpoints need the rest
MIN_MICRO_BATCH = 64
RAM_SHARE = 0.9  # of all RAM, that engine and learner may have on a machine without a GPU
CHECKPOINT_BYTES = 12  # per trained parameter: its float32 master weight and Adam's moments
KEPT_CHECKPOINTS = 3
PROBE_BYTES = GIB // 2  # Beside a GPU, a probe takes so much RAM for its logits and for one matrix in float32.
# A checkpoint passes through RAM one tensor at a time. These are bytes for each value of the largest, the embeddings.
SAVING_BYTES = 16  # three 32-bit tensors while a checkpoint's master weight is put together, and the one before it
SNAPSHOT_S = 1.0  # for each GB of a version, in which the trainer copies and hashes it
PUBLISH_S = 4.0  # the same for its delta, with two threads, while the trainer goes on
USUAL_LEARNER_BYTES = 24 * 10**9  # an RTX 4090, whose pace the daily figures assume
MIN_VERSION_S = 5.0
CODED_SHARE = 0.75  # of the bits of a partial gradient's values, that is left after entropy coding
SHRINKING = {"cpu": 0.5, "cuda": 0.8, "mps": 0.5}  # The factor between two micro-batch sizes that the plan tries.


class LearnerFit(NamedTuple):
    limit: int  # The activations of so many tokens fit.
    checkpointed: int  # The micro-batch size if this machine adds gradient checkpointing, and otherwise 0.
    memory: MemoryUse
    offloaded: MemoryUse
    why_not: str

    @property
    def tokens(self) -> int:
        return self.checkpointed or self.limit


class Speed(msgspec.Struct, frozen=True):
    """A device's published peak: operations and bytes a second."""

    name: str
    memory_bytes: int
    flops: float
    bytes_per_s: float


KNOWN_GPUS = (
    Speed("RTX 4060", 8 * 10**9, 30e12, 272e9),
    Speed("RTX 3060", 12 * 10**9, 25e12, 360e9),
    Speed("RTX 4060 Ti", 16 * 10**9, 44e12, 288e9),
    Speed("RTX 4090", 24 * 10**9, 165e12, 1008e9),
    Speed("H100", 80 * 10**9, 989e12, 3350e9),
)
T4 = Speed("T4", 16 * 10**9, 8.1e12, 320e9)  # It stands for all cards without bfloat16, which compute in float32.
THREAD = Speed("a processor's core", 0, 70e9, 10e9)
LEARN_SHARE = 0.15  # fraction of peak speed that training reaches
SAMPLING_SHARE = 0.4  # the same for generation
CPU_SHARE = 0.85  # the same for both on a CPU; this and the next two are measured with SmolLM2-135M
HOST_S = 0.001  # that Python takes for each layer in a decoding step of transformers, unless the step is compiled
CPU_OPTIMISER_S = 12e-9  # for each trained parameter, with one thread
USUAL_LENGTH = 0.7  # of a completion, as a share of its limit


class Hardware(msgspec.Struct, frozen=True):
    """`machine`: the engine's device and its free memory. `ram_bytes`: usable RAM. `threads`: per child process.

    `num_gpus`: how many GPUs the learner shards across. `has_memory_files`: whether versions can be kept in RAM.
    `has_apple_gpu`: whether the engine takes Apple's GPU instead of `machine`'s CPU, in the same memory.
    """

    machine: Machine
    ram_bytes: int
    threads: int = 1
    num_gpus: int = 1
    has_memory_files: bool = True
    has_apple_gpu: bool = False

    def with_free(self, free_bytes: int) -> Hardware:
        return msgspec.structs.replace(self, machine=msgspec.structs.replace(self.machine, free_bytes=free_bytes))

    @property
    def speed(self) -> Speed:
        if self.machine.device == "cpu":
            return Speed(THREAD.name, 0, self.threads * THREAD.flops, self.threads * THREAD.bytes_per_s)
        if "bfloat16" not in self.machine.dtypes:
            return T4
        # Guess the GPU from its memory: the largest known one that fits, with 5% slack.
        total_bytes = self.machine.total_bytes or self.machine.free_bytes
        return [KNOWN_GPUS[0], *(gpu for gpu in KNOWN_GPUS if gpu.memory_bytes <= 1.05 * total_bytes)][-1]


class MachinePlan(msgspec.Struct, frozen=True, kw_only=True):
    """`no_engine` and `no_learner` say why this machine can't generate or learn, "" where it can."""

    recipe: str
    num_parameters: int
    training: str
    hardware: Hardware
    no_engine: str
    no_learner: str
    engine: Plan
    engine_limit: int  # engine memory cap in bytes, which leaves room for the learner; 0: none
    engine_memory: MemoryUse
    learner_memory: MemoryUse
    pass_tokens: int  # micro-batch size
    pass_limit: int  # The activations of so many tokens fit; 0 if memory does not limit the micro-batches.
    resting: MemoryUse  # learner state offloaded to RAM while the engine has the GPU
    draw_s: float  # to generate one step's completions, on this machine alone
    round_s: (
        float  # the part of `draw_s` that a GPU needs for even one group, since it reads the weights for each token
    )
    learn_s: float
    turn_s: float  # the part of `learn_s` spent swapping engine and learner on the GPU
    version_bytes: int
    delta_bytes: int  # a guess, from SmolLM2
    disk_bytes: int
    needed_bytes: int  # free memory with which any machine could learn
    learn_speed: int  # tokens a second, 0 where it can't learn
    only_helps: bool = False  # can compute gradients for a leader, but has no memory for the optimiser
    model_bytes: int = 0
    version_s: float = 0.0  # between versions, as the daily figures assume it: the pace of one RTX 4090 that learns
    daily_download_bytes: int = 0
    publish_s: float = 0.0  # from a step's end until its version is announced; a learner with groups trains meanwhile
    engine_ram_bytes: int = 0  # the peak of its process, without the versions that the node keeps
    learner_ram_bytes: int = 0  # the same
    gradient_bytes: int = 0  # that a member uploads for a shared step; 0 without a committee
    optimiser_s: float = 0.0  # the part of `learn_s` from the gradient to the snapshot of the new weights
    adds_checkpointing: bool = False  # Completions of full length need gradient checkpointing on this GPU.
    is_side_by_side: bool = False  # Engine and trainer both stay on the GPU.
    moved_bytes: int = 0  # So much crosses between RAM and GPU when engine and trainer take one turn each.
    load_s: float = 0.0  # the part of `turn_s` in which the engine loads a version
    is_unsure: bool = False  # The model's memory could not be counted exactly.

    def ram_bytes(self, role: str) -> int:
        """Return the RAM that the engine and the trainer of a node in this role need."""
        generates = role in ("full", "rollout") and not self.no_engine
        learns = role in ("full", "learner") and not self.no_learner
        return generates * self.engine_ram_bytes + learns * self.learner_ram_bytes

    def ram_with_base_bytes(self, role: str) -> int:
        """Add the cached file from which LoRA's base model is uploaded. Without it, each version reads the disk."""
        is_uploaded = self.training == "lora" and self.engine.device == "cuda" and not self.engine.base_bytes
        is_counted = role != "rollout" and not self.no_learner and self.resting.weights >= self.model_bytes
        return self.ram_bytes(role) + (is_uploaded and not is_counted) * self.model_bytes

    @property
    def alone_s(self) -> float:
        """Return the time of a version without other workers, whose groups would let training overlap with publishing."""
        return self.draw_s + self.learn_s + self.publish_s

    @property
    def role(self) -> str:
        """Return the role that suits this machine."""
        if self.no_engine:
            return "relay" if self.no_learner else "learner"
        return "rollout" if self.no_learner else "full"


def measure_machine(config: NodeConfig) -> Hardware:
    """Look at this machine, without torch."""
    gpu = first_gpu()
    free_bytes = free_memory()
    num_gpus = max(1, len(gpus()))
    machine = Machine("cpu", free_bytes, installed(), cpu_dtypes=cpu_dtypes())
    if gpu.total_bytes:
        num_engines = num_gpus if config.rollout.gpus == "all" else 1
        machine = Machine("cuda", gpu.free_bytes, installed(), gpu.total_bytes, num_gpus=num_engines, dtypes=gpu.dtypes)
    if (world_size := torchrun_world_size()) > 1:
        num_gpus = world_size
    elif config.learner.gpus != "all":
        num_gpus = 1
    # Under torchrun, the trainer's processes on other machines read versions from a shared disk.
    has_memory_files = memory_files.is_supported() and world_size == 1
    return Hardware(machine, int(RAM_SHARE * total_memory()), child_threads(config), num_gpus, has_memory_files)


def total_memory(cgroup: Path = CGROUP) -> int:
    """Return the machine's RAM in bytes, or the limit of a container."""
    return min([psutil.virtual_memory().total, *(limit.total_bytes for limit in memory_limits(cgroup))])


def plan_node(config: NodeConfig, recipe: Recipe, shape: Shape) -> MachinePlan:
    """Plan for this machine."""
    engine = config.rollout
    is_apple = (platform.system(), platform.machine()) == ("Darwin", "arm64")
    hardware = msgspec.structs.replace(measure_machine(config), has_apple_gpu=is_apple)
    wish = Wish(
        engine=engine.engine,
        dtype=engine.dtype,
        splits=engine.gpus == "all",
        max_bytes=engine.memory,
    )
    # A model whose weights are rounded to 4 bits (`is_quantised`) saves memory only where they can stay quantised.
    supports_nf4 = hardware.machine.device == "cuda" and find_spec("bitsandbytes") is not None
    shape = msgspec.structs.replace(shape, is_quantised=shape.is_quantised and supports_nf4)
    plan = make_plan(recipe, shape, hardware, wish)
    idle_bytes = int(IDLE_GPU_SHARE * hardware.machine.total_bytes)
    if idle_bytes <= hardware.machine.free_bytes or plan.is_side_by_side:
        return plan
    # These limits hold until the node restarts. Engine and trainer cope with a passing shortage by themselves.
    idle = make_plan(recipe, shape, hardware.with_free(idle_bytes), wish, takes_turns=True)
    return msgspec.structs.replace(plan, pass_limit=idle.pass_limit)


def apply_plan(plan: MachinePlan, config: NodeConfig) -> NodeConfig:
    """Return the config with the plan's role and memory limits applied. A role that the user set is kept.

    Where it can't do anything now, it tries to generate: other programs may free the memory.
    """

    def changed(section: str, **values: object) -> NodeConfig:
        return config.model_copy(update={section: getattr(config, section).model_copy(update=values)})

    if "role" not in config.node.model_fields_set:
        config = changed("node", role="rollout" if plan.role == "relay" else plan.role)
    if plan.only_helps and "lead" not in config.learner.model_fields_set:
        config = changed("learner", lead=False)
    if plan.pass_limit and not config.learner.pass_tokens:
        config = changed("learner", pass_tokens=plan.pass_limit)
    return changed("rollout", memory=plan.engine_limit) if plan.engine_limit and config.node.role == "full" else config


def spare_ram(plan: MachinePlan, role: str) -> int:
    """Return the RAM that the engine and the trainer of a node in this role leave for versions."""
    if not plan.hardware.has_memory_files:
        return 0
    return max(0, plan.hardware.ram_bytes - plan.ram_bytes(role))


def make_plan(
    recipe: Recipe, shape: Shape, hardware: Hardware, wish: Wish | None = None, *, takes_turns: bool = False
) -> MachinePlan:
    """Plan for any hardware. `wish`: the engine settings of the node's config. `takes_turns`: even where both would fit."""
    image = image_cost(recipe.model.images)
    wish = msgspec.structs.replace(
        wish or Wish(),
        group_size=recipe.sampling.group_size,
        max_new_tokens=recipe.max_completion_tokens,
        dictated=recipe.sampling.is_verifiable,
        precisions=recipe.sampling.precisions,
        num_groups=recipe.learner.groups_per_step,
        image_tokens=image.num_tokens,
        image_bytes=image.activation_bytes,
    )
    if recipe.learner.compute == "auto" and hardware.machine.device == "cuda" and "bfloat16" in hardware.machine.dtypes:
        recipe = _with_learner(recipe, compute="bfloat16")
    model = model_of(shape)
    engine, no_engine = _fit_engine(wish, model, hardware)
    needed = learner_memory_use(
        shape, recipe.learner, _min_micro_batch(recipe, shape), norms=needs_norms(recipe.objective)
    ).total + _sum_bytes(recipe, shape)
    needed += image.trainer_bytes(shape, recipe.learner.compute)
    engine_limit = 0
    fit = _fit_learner(recipe, shape, hardware, engine)
    if fit.why_not and not no_engine and hardware.machine.device == "cpu":  # an engine with less memory is only slower
        limit = max(1, hardware.ram_bytes - needed - 2 * overhead(hardware))
        smaller, too_small = _fit_engine(msgspec.structs.replace(wish, max_bytes=limit), model, hardware)
        beside_smaller = _fit_learner(recipe, shape, hardware, smaller)
        if not too_small and not beside_smaller.why_not:
            engine = smaller
            engine_limit = limit
            fit = beside_smaller
    as_member = _fit_learner(recipe, shape, hardware, engine, leads=False)
    only_helps = bool(fit.why_not) and recipe.learner.committee > 1 and not as_member.why_not
    if only_helps:
        fit = as_member
    is_side_by_side = False
    if hardware.machine.device == "cuda" and not no_engine:
        wish = msgspec.structs.replace(wish, may_keep_base=recipe.learner.training == "lora")
        if fit.why_not:
            engine, _ = _fit_engine(wish, model, hardware)
        elif not takes_turns and not only_helps and (both := _side_by_side(recipe, shape, hardware, wish, engine)):
            engine, engine_limit, fit = both
            is_side_by_side = True
    trained = num_trained(shape, recipe.learner)
    version_bytes = WEIGHT_BYTES * trained
    moved_bytes = 0
    turn_s = load_s = 0.0
    if fit.offloaded.total:
        loaded_bytes = transfers.engine_bytes(shape, recipe.learner, engine)
        moved_bytes = loaded_bytes + transfers.trainer_bytes(shape, recipe.learner)
        merge_s = transfers.merge_s(shape, recipe.learner, hardware.speed.bytes_per_s)
        load_s = loaded_bytes / BUS_BYTES + merge_s
        # With a KL penalty, the base model runs too.
        num_extra = int(recipe.learner.training == "lora" and bool(recipe.objective.kl_base))
        moved_bytes += 0 if shape.is_quantised else num_extra * WEIGHT_BYTES * shape.num_in_layers
        turn_s = moved_bytes / BUS_BYTES + (1 if shape.is_quantised else 2 + num_extra) * merge_s
    as_run = _with_learner(recipe, gradient_checkpointing=True) if fit.checkpointed else recipe
    learn_s = 0.0 if fit.why_not else _learn_s(as_run, shape, hardware, fit.tokens) + turn_s
    reference_hardware = Hardware(Machine("cuda", USUAL_LEARNER_BYTES, frozenset()), ram_bytes=0)
    publish_s = PUBLISH_S * version_bytes / 1e9
    version_s = max(MIN_VERSION_S, publish_s, _learn_s(recipe, shape, reference_hardware, fit.tokens))
    delta_bytes = int(delta_share(recipe.learner, shape.size) * version_bytes)
    return MachinePlan(
        recipe=recipe.name,
        num_parameters=shape.size,
        training=recipe.learner.training,
        hardware=hardware,
        no_engine=no_engine,
        no_learner=fit.why_not,
        engine=engine,
        engine_limit=engine_limit,
        engine_memory=_engine_memory(engine, hardware),
        learner_memory=fit.memory,
        pass_tokens=fit.tokens,
        pass_limit=fit.limit if fit.limit < _best_micro_batch(recipe, shape, hardware) else 0,
        resting=fit.offloaded,
        draw_s=0.0 if no_engine else _sampling_s(recipe, shape, engine, hardware),
        round_s=0.0 if no_engine else _round_s(recipe, engine, hardware),
        learn_s=learn_s,
        turn_s=turn_s,
        version_bytes=version_bytes,
        delta_bytes=delta_bytes,
        disk_bytes=WEIGHT_BYTES * shape.size
        + min_free_bytes(version_bytes)
        + KEPT_CHECKPOINTS * CHECKPOINT_BYTES * trained,
        needed_bytes=needed + GPU_OVERHEAD,
        learn_speed=int(_num_tokens(recipe) / learn_s) if learn_s else 0,
        only_helps=only_helps,
        model_bytes=WEIGHT_BYTES * shape.size,
        version_s=version_s,
        publish_s=publish_s,
        gradient_bytes=usual_gradient_bytes(recipe, trained),
        optimiser_s=_optimiser_s(trained, hardware),
        engine_ram_bytes=_engine_ram(hardware, engine),
        learner_ram_bytes=_learner_ram(recipe, shape, hardware, fit.memory, fit.offloaded, leads=not only_helps),
        daily_download_bytes=int(86400 / version_s * delta_bytes),
        adds_checkpointing=bool(fit.checkpointed),
        is_side_by_side=is_side_by_side,
        moved_bytes=moved_bytes,
        load_s=load_s,
        is_unsure=shape.is_unsure,
    )


def _with_learner(recipe: Recipe, **values: object) -> Recipe:
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update=values)})


def _side_by_side(
    recipe: Recipe, shape: Shape, hardware: Hardware, wish: Wish, alone: Plan
) -> tuple[Plan, int, LearnerFit] | None:
    """Return the engine's plan, its limit and the trainer's plan on one GPU; None if either would be slower than `alone`.

    The trainer gets at most half of the memory, and must hold a usual group. The engine's cache must hold a batch. Each
    keeps a copy of LoRA's base model if that fits too.
    """
    free_bytes = hardware.machine.free_bytes
    group_tokens = min(
        _best_micro_batch(recipe, shape, hardware), _usual_tokens(recipe) / recipe.learner.groups_per_step
    )
    for copy_bytes in (WEIGHT_BYTES * shape.num_in_layers * (wish.may_keep_base and not shape.is_quantised), 0):
        fit = _fit_learner(recipe, shape, hardware.with_free(free_bytes // 2 - copy_bytes), Plan())
        if fit.why_not or fit.checkpointed or fit.limit < group_tokens or hardware.num_gpus > 1:
            continue
        fit = fit._replace(memory=msgspec.structs.replace(fit.memory, weights=fit.memory.weights + copy_bytes))
        limit = min(wish.max_bytes or free_bytes, int(SHARE["cuda"] * (free_bytes - fit.memory.total)))
        engine, _ = _fit_engine(msgspec.structs.replace(wish, max_bytes=limit), model_of(shape), hardware)
        holds_batch = engine.batch_tokens >= wish.num_groups * wish.group_size * (
            wish.min_context + engine.state_tokens
        )
        holds_prompts = engine.context >= min(alone.context, wish.max_new_tokens + LONG_PROMPT)
        if (engine.engine, engine.dtype) == (alone.engine, alone.dtype) and holds_batch and holds_prompts:
            return engine, limit, fit
    return None


def _fit_engine(wish: Wish, model: Model, hardware: Hardware) -> tuple[Plan, str]:
    """Return the engine's plan, and "" or why none can run."""
    machine = msgspec.structs.replace(hardware.machine, device="mps") if hardware.has_apple_gpu else hardware.machine
    try:
        return decide(wish, machine, model), ""
    except ConfigError as error:
        return Plan(), str(error)


def _engine_memory(engine: Plan, hardware: Hardware) -> MemoryUse:
    other = overhead(hardware) * bool(engine.engine)
    return MemoryUse(weights=engine.weights_bytes + engine.base_bytes, cache=engine.cache_bytes, other=other)


def _engine_ram(hardware: Hardware, engine: Plan) -> int:
    if hardware.machine.device != "cuda" or not engine.dtype:  # without a dtype, it loads no model
        return _engine_memory(engine, hardware).total
    return hardware.machine.num_gpus * (CPU_OVERHEAD + PROBE_BYTES)


def _learner_ram(
    recipe: Recipe, shape: Shape, hardware: Hardware, use: MemoryUse, offloaded: MemoryUse, *, leads: bool
) -> int:
    if hardware.machine.device != "cuda":
        return use.total
    passing = PROBE_BYTES
    if recipe.learner.training == "full" and leads:
        passing = SAVING_BYTES * shape.num_embedded
    if leads:  # the sum, and a decoded gradient
        passing += 2 * _sum_bytes(recipe, shape)
    return hardware.num_gpus * CPU_OVERHEAD + offloaded.total + passing


def overhead(hardware: Hardware) -> int:
    return CPU_OVERHEAD if hardware.machine.device == "cpu" else GPU_OVERHEAD


def _fit_learner(recipe: Recipe, shape: Shape, hardware: Hardware, engine: Plan, leads: bool = True) -> LearnerFit:
    """Find the largest micro-batches that fit. A GPU that has no room for one completion adds gradient checkpointing."""
    learner = recipe.learner
    device = hardware.machine.device
    other = overhead(hardware)
    engine_bytes = _engine_memory(engine, hardware).total
    takes_turns = device != "cpu" and engine_bytes > 0
    available_bytes = hardware.ram_bytes if device == "cpu" else hardware.machine.free_bytes
    if engine_bytes:
        available_bytes -= (
            other if takes_turns else engine_bytes
        )  # An engine that sleeps leaves its context on the GPU.
    min_tokens = _min_micro_batch(recipe, shape)
    tokens = best = _best_micro_batch(recipe, shape, hardware)
    num_gpus = hardware.num_gpus
    saturating = max(min_tokens, saturating_tokens(device, shape.num_in_trainer, needs_norms(recipe.objective)))
    if tokens > saturating and learner_memory_use(shape, learner, tokens).total > GROWTH_SHARE * available_bytes:
        tokens = saturating
    sum_bytes = _sum_bytes(recipe, shape) // num_gpus if leads and not takes_turns else 0
    may_checkpoint = device == "cuda" and not learner.gradient_checkpointing
    at_work_bytes = image_cost(recipe.model.images).trainer_bytes(shape, learner.compute)
    checkpointing = learner.model_copy(update={"gradient_checkpointing": True})
    memory_use = partial(learner_memory_use, shape, leads=leads, norms=needs_norms(recipe.objective), num_gpus=num_gpus)
    while True:
        needed = memory_use(learner, tokens)
        if checkpointed := checkpointed_tokens(tokens, best, min_tokens):
            checkpointed = max(checkpointed, min_tokens)
            needed = max(needed, memory_use(checkpointing, checkpointed), key=lambda each: each.total)
        optimiser = 0 if takes_turns else needed.optimiser
        use = msgspec.structs.replace(
            needed, weights=needed.weights + at_work_bytes, optimiser=optimiser, other=other + sum_bytes
        )
        floor = MIN_MICRO_BATCH if may_checkpoint and tokens <= min_tokens else min_tokens
        if use.total <= available_bytes or tokens == floor:
            break
        tokens = max(floor, int(tokens * SHRINKING[device]))
    unsharded = learner_memory_use(shape, learner, tokens, leads=leads)  # what all GPUs hold together
    tower_bytes = WEIGHT_BYTES * (shape.size - shape.num_in_trainer)  # They lie in the same file, for the engine.
    offloaded = (
        MemoryUse(weights=unsharded.weights + tower_bytes, optimiser=unsharded.optimiser)
        if takes_turns
        else MemoryUse()
    )
    ram_bytes = _learner_ram(recipe, shape, hardware, use, offloaded, leads=leads)
    ram_bytes += _engine_ram(hardware, engine)
    why = ""
    if use.total > available_bytes:
        why = f"{use.total / 1e9:.1f} GB are needed, and {max(0, available_bytes) / 1e9:.1f} GB are free for it"
    elif ram_bytes > hardware.ram_bytes:
        have = f"{hardware.ram_bytes / 1e9:.1f} GB"
        why = f"{ram_bytes / 1e9:.1f} GB of RAM are needed beside the GPU, and {have} are free"
    return LearnerFit(tokens, checkpointed, use, offloaded, why)


def _best_micro_batch(recipe: Recipe, shape: Shape, hardware: Hardware) -> int:
    """Return the micro-batch size, in tokens, if memory were unlimited."""
    device = hardware.machine.device
    enough = fastest_tokens(
        device, saturating_tokens(device, shape.num_in_trainer, needs_norms(recipe.objective)), recipe
    )
    return max(_min_micro_batch(recipe, shape), min(recipe.learner.micro_batch_tokens, enough, _num_tokens(recipe)))


def _min_micro_batch(recipe: Recipe, shape: Shape) -> int:
    """Return the smallest micro-batch, in tokens, that holds one completion."""
    length = recipe.max_completion_tokens + MIN_PROMPT + image_cost(recipe.model.images).num_tokens
    return max(MIN_MICRO_BATCH, min(shape.max_positions, length))


def _num_tokens(recipe: Recipe) -> int:
    """Return the most tokens that a version learns from, with short prompts."""
    return recipe.learner.groups_per_step * recipe.sampling.group_size * (recipe.max_completion_tokens + MIN_PROMPT)


def _usual_tokens(recipe: Recipe) -> float:
    """Return the tokens that a step usually runs. A group's prompt runs once."""
    completion_tokens = recipe.sampling.group_size * USUAL_LENGTH * recipe.max_completion_tokens
    return recipe.learner.groups_per_step * (MIN_PROMPT + completion_tokens)


def _num_rows(recipe: Recipe, shape: Shape, engine: Plan, num_engines: int) -> float:
    """Return the mean number of completions in a decoding step."""
    num_groups = recipe.learner.groups_per_step
    if engine.device == "cpu":
        num_groups = min(num_groups, recipe.learner.max_in_flight)
    unfinished = USUAL_LENGTH * num_groups * recipe.sampling.group_size / num_engines
    room = engine.batch_tokens // (recipe.max_completion_tokens + MIN_PROMPT + engine.state_tokens)
    return max(1, min(unfinished, room, saturating_rows(engine.device, shape.size)))


def _sampling_s(recipe: Recipe, shape: Shape, engine: Plan, hardware: Hardware) -> float:
    speed = hardware.speed
    num_engines = max(1, hardware.machine.num_gpus // engine.num_gpus)
    num_rows = _num_rows(recipe, shape, engine, num_engines)
    length = MIN_PROMPT + recipe.max_completion_tokens / 2 + engine.state_tokens  # on average
    cache_bytes = engine.cache_bytes / max(1, engine.batch_tokens) * num_rows * length
    # `WIDE` precisions are the unquantised ones.
    dequantised_bytes = 0 if engine.dtype in WIDE else 2 * WEIGHT_BYTES * shape.size  # written and read for each token
    memory_bound_s = (engine.weights_bytes + dequantised_bytes + cache_bytes) / speed.bytes_per_s
    compute_bound_s = 2 * shape.num_active * num_rows / engine.num_gpus / speed.flops
    host_s = HOST_S * shape.num_layers if engine.engine == TRANSFORMERS.name else 0.0
    if hardware.machine.device == "cpu":  # It does one thing after the other, and stands in for Apple's GPU.
        step_s = memory_bound_s + compute_bound_s / CPU_SHARE + host_s
    else:
        step_s = max(max(memory_bound_s, compute_bound_s) / SAMPLING_SHARE, host_s)
    share = CPU_SHARE if hardware.machine.device == "cpu" else LEARN_SHARE
    images_s = _image_flops(recipe, shape, num_passes=1) / (share * speed.flops * engine.num_gpus)
    return (_usual_tokens(recipe) / num_rows * step_s + images_s) / num_engines


def _round_s(recipe: Recipe, engine: Plan, hardware: Hardware) -> float:
    if hardware.machine.device == "cpu":
        return 0.0
    return recipe.max_completion_tokens * engine.weights_bytes / hardware.speed.bytes_per_s / SAMPLING_SHARE


def _image_flops(recipe: Recipe, shape: Shape, num_passes: float) -> float:
    """Return the work of a step's images, each of which runs once through the tower, and whose tokens run like others."""
    image = image_cost(recipe.model.images)
    return recipe.learner.groups_per_step * (
        image.tower_flops(shape) + 2 * num_passes * shape.num_active * image.num_tokens
    )


def _learn_s(recipe: Recipe, shape: Shape, hardware: Hardware, pass_tokens: int) -> float:
    """Estimate the time of one training step, including the snapshot of its weights."""
    learner = recipe.learner
    # In forward passes, of 2 FLOPs per parameter and token. Backward costs two, or one with LoRA; checkpointing adds one.
    passes = 3 + learner.gradient_checkpointing - (learner.training == "lora")
    group_tokens = _usual_tokens(recipe) / learner.groups_per_step
    if runs_split_groups_twice(recipe.objective):
        passes += max(0.0, 1 - pass_tokens / group_tokens)
    is_cpu = hardware.machine.device == "cpu"
    flops = hardware.num_gpus * (CPU_SHARE if is_cpu else LEARN_SHARE) * hardware.speed.flops
    training_s = (2 * passes * shape.num_active * _usual_tokens(recipe) + _image_flops(recipe, shape, passes)) / flops
    num_rounds = -(-_usual_tokens(recipe) // (pass_tokens * hardware.num_gpus))
    unpack_s = transfers.unpack_s(
        shape, learner, hardware.speed.bytes_per_s, has_residuals=recipe.merges_with_residuals
    )
    training_s += num_rounds * passes * unpack_s
    if hardware.num_gpus > 1:  # each round of micro-batches gathers the weights twice and reduces the gradient once
        sent = 2 * WEIGHT_BYTES * shape.size + GRADIENT_BYTES * num_trained(shape, learner)
        training_s += num_rounds * sent / BUS_BYTES
    return training_s + _optimiser_s(num_trained(shape, learner), hardware)


def _optimiser_s(num_values: int, hardware: Hardware) -> float:
    value_s = CPU_OPTIMISER_S / hardware.threads if hardware.machine.device == "cpu" else 0.0
    return num_values * (value_s + SNAPSHOT_S * WEIGHT_BYTES / 1e9)


def usual_gradient_bytes(recipe: Recipe, num_values: int) -> int:
    """Return the size of a member's partial gradient of so many trained weights."""
    learner = recipe.learner
    entry_bits = CODED_SHARE * learner.part_bits - math.log2(learner.part_share)  # its value and its position
    return int(learner.part_share * num_values * entry_bits / 8) if learner.committee > 1 else 0


def _sum_bytes(recipe: Recipe, shape: Shape) -> int:
    """Return the size of a leader's running sum of partial gradients."""
    return GRADIENT_BYTES * num_trained(shape, recipe.learner) * recipe.plans_sharing
