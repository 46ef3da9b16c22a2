"""Parse a list of hardware like "2x RTX 4090, 12GB, cpu", and choose the training mode that fits it."""

import re
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from p2prl.config.units import parse_bytes
from p2prl.engines import BUILT_IN, TRANSFORMERS
from p2prl.errors import ConfigError
from p2prl.models.shape import Shape
from p2prl.planning.engine import Machine
from p2prl.planning.machine import KNOWN_GPUS, T4, Hardware, MachinePlan, make_plan
from p2prl.recipe import Recipe

MAX_KINDS = 16
MAX_NUMBER = 1000
LONGEST_S = 3600.0  # to train one version
NO_GPU = "cpu"
RAM_BYTES = 16 * 10**9  # assumed for a computer without a GPU
THREADS = 4  # assumed for a computer without a GPU
GIGABYTES = {  # memory of common GPUs; the smaller of two variants, except for the RTX 3060
    "1660": 6, "1660 ti": 6, "1660 super": 6, "2060": 6, "2060 super": 8, "2070": 8, "2070 super": 8, "2080": 8,
    "2080 super": 8, "2080 ti": 11, "3050": 8, "3060": 12, "3060 ti": 8, "3070": 8, "3070 ti": 8, "3080": 10, "3080 ti": 12,
    "3090": 24, "3090 ti": 24, "4060": 8, "4060 ti": 8, "4070": 12, "4070 super": 12, "4070 ti": 12, "4070 ti super": 16,
    "4080": 16, "4080 super": 16, "4090": 24, "5060": 8, "5060 ti": 8, "5070": 12, "5070 ti": 16, "5080": 16, "5090": 32,
    "t4": 16, "l4": 24, "l40s": 48, "a10": 24, "a40": 48, "a6000": 48, "a100": 40, "h100": 80, "h200": 141,
}  # fmt: skip
BRANDS = re.compile(r"nvidia|geforce|tesla|rtx|gtx")
WITHOUT_BFLOAT16 = re.compile(r"(?<!\d)(?:1660|20[678]0)(?!\d)|\bt4\b", re.IGNORECASE)
MEMORY = re.compile(r"(?:^|(?<=[\s(])|(?<=\w-))\d+(?:\.\d+)? ?g(?:i?b)?\b", re.IGNORECASE)
# A name with an optional count before or after it: "2x RTX 4090", "RTX 4090 x2".
COUNTED = re.compile(
    r"(?:(?P<before>\d{1,4}(?= ?[x*](?! ?\d{1,3}$))|\d{1,3}(?= (?!g(?:i?b)?\b)))[ x*]+)?"  # not 4090 x2, nor 24 GB
    r"(?P<name>.+?)(?: [x*] ?(?P<after>\d{1,3}))?",
    re.IGNORECASE,
)
SIZES = (8, 12, 16, 24, 32, 48, 80, 141)  # of GPUs, in GB
LOW_MEMORY: Mapping[str, object] = {"gradient_checkpointing": True, "compute": "auto"}
TrainingMode = tuple[Mapping[str, object], bool]  # [learner] overrides, and whether the model is quantised to 4 bits
TRAINING_MODES: tuple[TrainingMode, ...] = (  # each needs less memory than the one before
    ({}, False),
    (LOW_MEMORY, False),
    ({**LOW_MEMORY, "training": "lora"}, False),
    ({**LOW_MEMORY, "training": "lora"}, True),
)


class GpuChoice(NamedTuple):
    name: str
    number: int
    hardware: Hardware


class Fit(NamedTuple):
    """A training mode that fits. `changes`: overrides of [learner]. `is_quantised`: the model needs 4-bit quantisation."""

    changes: Mapping[str, object]
    is_quantised: bool
    plans: list[tuple[GpuChoice, MachinePlan]]

    @property
    def num_learners(self) -> int:
        return sum(gpu.number for gpu, plan in self.plans if learns(plan))


def parse_gpus(text: str) -> list[GpuChoice]:
    """Return the computers that the text lists. Raises ConfigError."""
    choices = []
    for entry in filter(None, (" ".join(part.split()) for part in re.split(r"[,;+&]|\band\b", text))):
        parts = COUNTED.fullmatch(entry.replace("\N{MULTIPLICATION SIGN}", "x"))
        assert parts is not None
        number = int(parts["before"] or 1) * int(parts["after"] or 1)
        name = parts["name"]
        if not 1 <= number <= MAX_NUMBER:
            raise ConfigError(f"{entry!r}: write at most {MAX_NUMBER} of a kind")
        if name.lower() in (NO_GPU, "cpus", "no gpu"):
            machine = Machine("cpu", int(0.8 * RAM_BYTES), frozenset({TRANSFORMERS.name}))
            choices.append(GpuChoice("no GPU", number, Hardware(machine, int(0.9 * RAM_BYTES), THREADS)))
            continue
        memory = _memory_of(name)
        try:
            choices.append(
                GpuChoice(name if memory in name else f"{name} ({memory})", number, hypothetical_hardware(memory))
            )
        except ConfigError:
            raise ConfigError(
                f"{name!r} is not a known GPU. Write its memory instead, like 12GB, or {NO_GPU} for a "
                "computer without one"
            ) from None
    if not 1 <= len(choices) <= MAX_KINDS:
        raise ConfigError(f"write at least one computer and at most {MAX_KINDS} kinds, like RTX 3060, 24GB, {NO_GPU}")
    return choices


def _memory_of(name: str) -> str:
    """Return the size that the name states, else that of the GPU, else the name: it may be a number of bytes."""
    if stated := MEMORY.search(name):
        return stated[0]
    model = " ".join(re.findall(r"ti|super|[a-z]?\d+s?\b|\d+|[a-z]+", BRANDS.sub(" ", name.lower())))
    return f"{GIGABYTES[model]}GB" if model in GIGABYTES else name


def fit(recipe: Recipe, shape: Shape, gpus: list[GpuChoice]) -> Fit:
    """Choose the training mode that changes least. Raises ConfigError if these computers can't train the model."""
    if fitted := _first_fitting_mode(recipe, shape, gpus):
        return fitted
    enough = next((size for size in SIZES if _first_fitting_mode(recipe, shape, parse_gpus(f"{size}GB"))), None)
    needed = f"a GPU with {enough} GB can" if enough else "no single GPU could"
    raise ConfigError(
        f"these computers can't train {shape.size / 1e9:.1f}B parameters within an hour a version; {needed}. "
        "Choose a smaller model, or other computers"
    )


def _first_fitting_mode(recipe: Recipe, shape: Shape, gpus: list[GpuChoice]) -> Fit | None:
    for changes, is_quantised in TRAINING_MODES:
        candidate = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=changes)})
        plans = []
        for gpu in gpus:
            quantises = is_quantised and gpu.hardware.machine.device == "cuda"
            quantised = msgspec.structs.replace(shape, is_quantised=shape.is_quantised or quantises)
            hardware = gpu.hardware
            if WITHOUT_BFLOAT16.search(gpu.name):
                hardware = _without_bfloat16(hardware)
            plans.append((gpu, make_plan(candidate, quantised, hardware)))
        fitted = Fit(changes, is_quantised, plans)
        # One computer must be able to train, and one to generate. `no_engine` is the reason why it can't, or "".
        if fitted.num_learners and any(not plan.no_engine for _, plan in plans):
            return fitted
    return None


def learns(plan: MachinePlan) -> bool:
    """Whether the computer can train at a useful speed."""
    return not plan.no_learner and not plan.only_helps and plan.learn_s < LONGEST_S


def hypothetical_hardware(gpu_memory: str, num_gpus: int = 1) -> Hardware:
    """Return a machine with such GPUs, vLLM, and enough RAM."""
    try:
        free_bytes = parse_bytes(gpu_memory, "12GB")
    except ConfigError as error:
        raise ConfigError(f"--gpu-memory {error}") from None
    if not 1e9 <= free_bytes < 1e13:
        raise ConfigError(f"--gpu-memory {gpu_memory} is not a valid size for a GPU. Write it like 12GB")
    machine = Machine("cuda", int(free_bytes), frozenset(BUILT_IN), num_gpus=num_gpus)
    return Hardware(machine, 2**53, num_gpus=num_gpus)


def table_cards() -> dict[str, Hardware]:
    """Return the cards that `plan --table` compares, by their title."""
    cards = {f"{gpu.memory_bytes / 1e9:.0f} GB": hypothetical_hardware(str(gpu.memory_bytes)) for gpu in KNOWN_GPUS}
    return cards | {T4.name: _without_bfloat16(hypothetical_hardware(str(T4.memory_bytes)))}


def _without_bfloat16(hardware: Hardware) -> Hardware:
    return msgspec.structs.replace(hardware, machine=msgspec.structs.replace(hardware.machine, dtypes=("float32",)))
