"""Choose how a new recipe trains, from the model's size and the founder's machine.

The command line, the wizard and the Python API all come here, with a model from the Hub or from a folder.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.config import NodeConfig
from p2prl.models.shape import Shape
from p2prl.operations.document import Settings
from p2prl.planning.engine import IDLE_GPU_SHARE
from p2prl.planning.machine import Hardware, make_plan, measure_machine
from p2prl.recipe import LearnerSection, Recipe
from p2prl.recipe.rates import LARGE, LOWEST_ADAPTER_RATE
from p2prl.recipe.sections import AUTO
from p2prl.records import MAX_COMMITTEE
from p2prl.runtime.accelerator import first_gpu
from p2prl.runtime.text import counted

SENDABLE = 2e6  # A home line sends the gradient of so many weights in the time of the round trips before it.
RANK = 4
LARGE_BATCH = 128  # completions. With fewer, a GPU's step is mostly fixed costs, and too short to share.
SHARING = {"committee": MAX_COMMITTEE, "part_share": 1.0, "batch_growth": 4}
REASONS = {
    "training": "training all weights does not fit this machine",
    "gradient_checkpointing": "training does not fit this machine without it",
    "committee": "friends share the steps if gradients are small enough to send",
    "part_share": "adapters learn less from sparsified gradients",
    "batch_growth": "friends who share the steps can train larger batches, unless you give the size",
}
MODES: tuple[Settings, ...] = (  # values of [learner]; each mode needs less memory than the one before
    {},
    {"gradient_checkpointing": True},
    {"training": "lora"},
    {"training": "lora", "gradient_checkpointing": True},
)


class Training(NamedTuple):
    """`values` are for [learner], and `notes` explain them."""

    values: Settings
    notes: tuple[str, ...]


def prefer_adapter(recipe: Recipe, shape: Shape, settings: Settings) -> Settings:
    """Return values for [learner] with a small adapter, whose steps friends can share, if the `settings` allow it. Pure."""
    learner = recipe.learner
    is_lora = learner.training == "lora" or any(key.startswith("learner.lora") for key in settings)
    if settings.get("learner.training") == "full" or (shape.size <= SENDABLE and not is_lora):
        return {}
    values: dict[str, object] = {"training": "lora"}
    if _has_rate_for_all_weights(settings):
        return values if is_lora else {}
    if learner.lora.model_fields_set.isdisjoint({"rank", "alpha"}):
        values["lora.rank"] = RANK
    num_groups = LARGE_BATCH // recipe.sampling.group_size
    if shape.size > LARGE and num_groups > learner.groups_per_step and "learner.groups_per_step" not in settings:
        values["groups_per_step"] = num_groups
        values["max_in_flight"] = settings.get("learner.max_in_flight", max(num_groups, learner.max_in_flight))
    return values


def _has_rate_for_all_weights(settings: Settings) -> bool:
    rate = settings.get("learner.learning_rate")
    return isinstance(rate, float) and rate < LOWEST_ADAPTER_RATE


def choose_training(recipe: Recipe, shape: Shape, hardware: Hardware | None, settings: Settings) -> Training:
    """Choose what the founder's `settings` leave open. Without `hardware`, the kind of training stays. Pure."""
    values: dict[str, object] = {}
    notes = []
    if hardware is not None:
        modes = [{key: value for key, value in mode.items() if f"learner.{key}" not in settings} for mode in MODES]
        fitting = _first_fitting(recipe, modes, shape, hardware, settings)
        values |= modes[-1] if fitting is None else fitting
        if fitting is None:
            notes.append("This machine has too little memory to train the model. Name those that will with --cards.")
        elif fitting:
            saving = "LoRA" if "training" in fitting else "gradient checkpointing"
            notes.append(
                f"Training fits this machine only with {saving}. If others will train, name them with --cards."
            )
    values |= _sharing(recipe, values, shape, settings)
    learner = recipe.learner.model_copy(update=values)
    kind = f"LoRA of rank {learner.lora.rank}" if learner.training == "lora" else "Full training"
    rate = settings.get("learner.learning_rate", AUTO)
    pace = (
        "a learning rate that follows the gradients" if rate == AUTO else f"a learning rate of {learner.highest_rate:g}"
    )
    notes.append(
        f"{kind} for {shape.size / 1e6:,.{int(shape.size < 1e7)}f}M parameters, at {pace}. A step has "
        f"{learner.groups_per_step} groups of {recipe.sampling.group_size} completions, of up to "
        f"{counted(recipe.sampling.max_new_tokens, 'token')}."
    )
    if "learner.committee" not in settings:
        notes[-1] += f" {_sharing_note(learner, shape)}"
    if shape.is_unsure:
        notes.append("This model's memory can't be counted exactly, so it may need more than is planned.")
    if learner.training == "lora" and shape.num_idle:
        notes.append("LoRA leaves this model's experts as they are. To train them too, set learner.training=full.")
    misses_adapter = learner.training == "full" and shape.size > SENDABLE and "learner.training" not in settings
    if misses_adapter and _has_rate_for_all_weights(settings):
        notes.append(
            "All weights are trained, since your learning rate is far too low for an adapter. Without it, the recipe gets "
            "LoRA: it needs less memory, writes far less to the disk, and has far smaller gradients for friends to send."
        )
    return Training(values, tuple(notes))


def _sharing(recipe: Recipe, mode: Settings, shape: Shape, settings: Settings) -> dict[str, object]:
    """Let members share the steps, unless gradients are so large that each would keep a trainer in memory for nothing."""
    is_sendable = mode.get("training", recipe.learner.training) == "lora" or shape.size <= LARGE
    stated = recipe.learner.model_fields_set  # by the founder, here or in the recipe that this one is made from
    fixed = {"batch_growth": 1} if "learner.groups_per_step" in settings else {}
    values = SHARING | fixed
    if not (recipe.learner.committee > 1 if "committee" in stated else is_sendable):
        values = fixed
    elif not is_sendable and "learner.committee" not in settings:
        return {"committee": 1}
    return {key: value for key, value in values.items() if key not in stated}


def _sharing_note(learner: LearnerSection, shape: Shape) -> str:
    if learner.committee == 1:
        return (
            "Other machines only generate rollouts. To share the training, set learner.committee, preferably with LoRA."
        )
    growth = f", in steps of up to {learner.max_batch} groups" * (learner.max_batch > learner.groups_per_step)
    is_large = learner.training == "full" and shape.size > SENDABLE
    advice = " With GPUs on home connections, that usually takes LoRA." * is_large
    return f"Other machines share the training wherever that saves time{growth}.{advice}"


def idle_machine() -> Hardware:
    """Return this machine as if nothing ran on it, so that the same request gives the same recipe at any time."""
    hardware = measure_machine(NodeConfig())
    free_bytes = int(IDLE_GPU_SHARE * first_gpu().total_bytes) or hardware.ram_bytes
    return hardware.with_free(free_bytes)


def _first_fitting(
    recipe: Recipe, modes: Sequence[Settings], shape: Shape, hardware: Hardware, settings: Settings
) -> Settings | None:
    stays_quantised = shape.is_quantised and hardware.machine.device == "cuda"
    for mode in modes:
        learner = recipe.learner.model_copy(update={**mode, **_sharing(recipe, mode, shape, settings)})
        plan = make_plan(
            recipe.model_copy(update={"learner": learner}), replace(shape, is_quantised=stays_quantised), hardware
        )
        if not plan.no_learner and not plan.only_helps:
            return mode
    return None
