"""Choose how a new recipe trains, from the model's size and the founder's machine.

The command line, the wizard and the Python API all come here, with a model from the Hub or from a folder.
"""

import math
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.config import NodeConfig
from p2prl.models.shape import Shape
from p2prl.operations.document import Settings
from p2prl.planning.machine import Hardware, make_plan, measure_machine
from p2prl.recipe import LearnerSection, Recipe
from p2prl.recipe.presets import USUAL_RATES
from p2prl.runtime.accelerator import first_gpu

SMALL = 135e6  # parameters of the model on which SMALL_RATES were measured
LARGE = 400e6  # above this, a model gets the rate that published runs of large models use
SMALL_RATES = {"full": 3e-5, "lora": 6e-4}
MAX_RATES = {"full": 1e-4, "lora": 1e-3}
MAX_STEP_KL = 0.01
LARGE_STEP_KL = 0.001  # published runs of large models move less than this
WARMUP_STEPS = 4
SHARING = {"committee": 16, "part_share": 1.0, "batch_growth": 4}
SCHEDULE_FREE_FACTOR = 4
IDLE_GPU_SHARE = 0.9  # of a card's memory, beside a desktop
MODES: tuple[Settings, ...] = (  # values of [learner]; each mode needs less memory than the one before
    {},
    {"gradient_checkpointing": True},
    {"training": "lora"},
    {"training": "lora", "gradient_checkpointing": True},
)


class Choice(NamedTuple):
    """`values` are for [learner], and `notes` explain them."""

    values: Settings
    notes: tuple[str, ...]


def choose_training(recipe: Recipe, shape: Shape, hardware: Hardware | None, settings: Settings) -> Choice:
    """Choose what the founder's `settings` leave open. Without `hardware`, the kind of training stays. Pure."""
    values: dict[str, object] = {}
    notes = []
    if hardware is not None:
        modes = [{key: value for key, value in mode.items() if f"learner.{key}" not in settings} for mode in MODES]
        fitting = next(
            (mode for mode in modes if _fits(recipe, mode | _sharing(recipe, mode, shape, settings), shape, hardware)),
            None,
        )
        values |= modes[-1] if fitting is None else fitting
        if fitting is None:
            notes.append("This machine has too little memory to train the model. Name those that will with --cards.")
        elif values:
            saving = "LoRA" if "training" in values else "gradient checkpointing"
            notes.append(
                f"Training fits this machine only with {saving}. If others will train, name them with --cards."
            )
    values |= _sharing(recipe, values, shape, settings)
    learner = recipe.learner.model_copy(update=values)
    if "learner.learning_rate" not in settings:
        values["learning_rate"] = learning_rate(learner, shape.size, recipe.batch_scale)
        if learner.optimiser == "adamw":
            values["max_step_kl"] = _step_kl(shape.size, recipe.batch_scale)
            values["warmup_steps"] = learner.warmup_steps or WARMUP_STEPS
        values |= {key: settings[f"learner.{key}"] for key in values if f"learner.{key}" in settings}
    kind = f"LoRA of rank {learner.lora.rank}" if learner.training == "lora" else "Full training"
    notes.append(
        f"{kind} for {shape.size / 1e6:,.{int(shape.size < 1e7)}f}M parameters, at a learning rate of "
        f"{values.get('learning_rate', learner.learning_rate):g}. A step has {learner.groups_per_step} groups of "
        f"{recipe.sampling.group_size} completions, of up to {recipe.sampling.max_new_tokens} tokens."
    )
    if values.get("max_step_kl"):
        notes[-1] += " That rate is an upper limit, which the leader lowers by itself where needed."
    if recipe.revision > 1 and "learner.committee" not in settings:
        notes[-1] += f" {_sharing_note(learner)}"
    return Choice(values, tuple(notes))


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


def _sharing_note(learner: LearnerSection) -> str:
    if learner.committee == 1:
        return (
            "Other machines only generate rollouts. To share the training, set learner.committee, preferably with LoRA."
        )
    growth = f", in steps of up to {learner.max_batch} groups" * (learner.max_batch > learner.groups_per_step)
    advice = " Over home connections, that usually takes learner.training=lora." * (learner.training == "full")
    return f"Other machines share the training wherever that saves time{growth}.{advice}"


def learning_rate(learner: LearnerSection, num_parameters: int, batch_scale: float) -> float:
    """Return the rate for a model of this size. Pure.

    A small model's rate was chosen on a small batch, and grows with the square root of `batch_scale`, as is usual for Adam.
    The rate of large models comes from runs with large batches, so it stays.
    """
    if num_parameters > LARGE:
        rate = USUAL_RATES[learner.training]
    else:
        rate = min(MAX_RATES[learner.training], SMALL_RATES[learner.training] * SMALL / num_parameters)
        rate = float(f"{rate:.1g}") * math.sqrt(batch_scale)
    if learner.optimiser == "schedule_free":
        rate *= SCHEDULE_FREE_FACTOR
    return float(f"{rate:.2g}")


def _step_kl(num_parameters: int, batch_scale: float) -> float:
    return LARGE_STEP_KL if num_parameters > LARGE else round(MAX_STEP_KL * batch_scale, 3)


def follow_batch(recipe: Recipe, origin: Recipe, shape: Shape) -> Settings:
    """Return the rate and the brake for a changed batch, unless the founder has changed either of them. Pure."""

    def chosen(batch_scale: float) -> Settings:
        return {
            "learning_rate": learning_rate(origin.learner, shape.size, batch_scale),
            "max_step_kl": _step_kl(shape.size, batch_scale),
        }

    is_unchanged = all(getattr(recipe.learner, key) == value for key, value in chosen(origin.batch_scale).items())
    return chosen(recipe.batch_scale) if is_unchanged else {}


def idle_machine() -> Hardware:
    """Return this machine as if nothing ran on it, so that the same request gives the same recipe at any time."""
    hardware = measure_machine(NodeConfig())
    free_bytes = int(IDLE_GPU_SHARE * first_gpu().total_bytes) or hardware.ram_bytes
    return replace(hardware, machine=replace(hardware.machine, free_bytes=free_bytes))


def _fits(recipe: Recipe, mode: Settings, shape: Shape, hardware: Hardware) -> bool:
    candidate = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=mode)})
    stays_quantised = shape.is_rounded and hardware.machine.device == "cuda"
    plan = make_plan(candidate, replace(shape, is_rounded=stays_quantised), hardware)
    return not plan.no_learner and not plan.only_helps
