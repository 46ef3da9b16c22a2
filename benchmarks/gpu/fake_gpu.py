"""`bin/bench fake-gpu`: each cell of `p2prl plan --table` on torch's fake tensors, with its memory beside the plan.

Engine and trainer are measured apart, as the two processes that they are. They fit together if each stays within its own
plan, and leaves only its planned copy of the base model on the card at the end of its turn.
"""

import ctypes
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib.metadata import distribution
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import click

from benchmarks.harness.report import Figure, Report, benchmark
from p2prl.cli.recipe.plan import table_rows
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.shape import Shape
from p2prl.operations.defaults.gpus import table_cards
from p2prl.planning import transfers
from p2prl.planning.engine import Wish
from p2prl.planning.machine import CPU_OVERHEAD, GPU_OVERHEAD, Hardware, MachinePlan, make_plan
from p2prl.recipe import Recipe

SMALL_BYTES = 32 * 10**6  # The plan leaves out tokens, attention masks, log-probs and the float32 of vectors.
MAX_EXCESS = 4 / 3  # A card's plan, without its reserve for CUDA, may be so many times the counted peak.
PROCESSES = {"full": ("engine", "trainer"), "rollout": ("engine",), "learner": ("trainer",), "relay": ()}
# These are the stages of a warm start. It fills the card beyond the plan if there is room, and empties it at its end.
FIRST_IMITATION, IMITATION, WARM_START = SUPERVISED = ("first supervised step", "supervised step", "warm start")


class Stage(NamedTuple):
    """The peaks of live tensors during a stage, what is left on the card afterwards, and the bytes that crossed."""

    name: str
    card_bytes: int
    ram_bytes: int
    left_bytes: int
    uses_tensor_cores: bool
    up_bytes: int
    down_bytes: int

    @property
    def moved_bytes(self) -> int:
        return self.up_bytes + self.down_bytes


class Cell(NamedTuple):
    recipe: Recipe
    shape: Shape
    hardware: Hardware
    model: str

    @property
    def plan(self) -> MachinePlan:
        return make_plan(self.recipe, self.shape, self.hardware, Wish(engine="transformers"))

    def limits(self, process: str) -> tuple[int, int]:
        """Return the planned bytes on the card, and those in RAM that Python and torch leave for tensors."""
        plan = self.plan
        if process != "trainer":
            return plan.engine_memory.total, plan.engine_ram_bytes - CPU_OVERHEAD
        return plan.learner_memory.total, plan.learner_ram_bytes - CPU_OVERHEAD

    def planned_transfers(self) -> dict[str, int]:
        """Return the bytes that the plan counts, by stage."""
        learner = self.recipe.learner
        turn = partial(transfers.trainer_bytes, self.shape, learner, keeps_base=bool(self.plan.kept_bytes))
        load = transfers.engine_bytes(self.shape, learner, self.plan.engine)
        return {"wake": load, "update": load, "step": turn(), "shared step": turn(is_shared=True)}

    def settings(self, process: str) -> tuple[object, ...]:
        """Return what the process depends on. Cells with equal settings share a run."""
        plan = self.plan
        of_trainer = (plan.role, plan.pass_tokens, plan.pass_limit, plan.kept_bytes, self.shape.is_quantised)
        own = of_trainer if process == "trainer" else plan.engine
        return process, plan.num_parameters, plan.training, self.hardware.machine.dtypes, own


def cells() -> dict[str, Cell]:
    return {
        f"{title}, {card}": Cell(recipe, shape, hardware, title.partition(",")[0])
        for title, (recipe, shape) in table_rows().items()
        for card, hardware in table_cards().items()
    }


@benchmark
@click.option(
    "--only", default="", metavar="REGEX", help='Run the cells with this in their name, like "4B, LoRA, 12 GB".'
)
def fake_gpu(report: Report, only: str) -> None:
    """Check the planned card memory and RAM of common models on a fake GPU. Needs g++."""
    chosen = {name: cell for name, cell in cells().items() if re.search(only, name)}
    if not chosen:
        raise ConfigError(f'no cell has {only!r} in its name. Names look like "Qwen3 4B, LoRA, 12 GB"')
    runs = {}
    figures = []
    found = []
    with fake_process() as pool:
        for name, cell in chosen.items():
            for process in PROCESSES[cell.plan.role]:
                settings = cell.settings(process)
                if settings not in runs:
                    runs[settings] = pool.submit(measure, cell, process).result()
                stages = runs[settings]
                found += [f"{name}, {process}: {fault}" for fault in faults(cell, process, stages)]
                for place, (peak, limit) in _beside_plan(cell, process, stages).items():
                    title = f"{name}, {process}, {place}"
                    report.say(f"{title}: {peak / 1e9:.2f} of {limit / 1e9:.2f} GB")
                    figures.append(
                        Figure(
                            name=title, value=peak / 1e9, unit="GB", how="counted on fake tensors", target=limit / 1e9
                        )
                    )
    if found:
        raise P2prlError("the plan does not hold:\n" + "\n".join(found))
    report.finish(figures)


def _beside_plan(cell: Cell, process: str, stages: Sequence[Stage]) -> dict[str, tuple[int, int]]:
    """Return counted and planned bytes, by what they are."""
    card_bytes, ram_bytes = cell.limits(process)
    planned = cell.planned_transfers()
    moved = {
        f"moved in {stage.name}": (stage.moved_bytes, planned[stage.name] + SMALL_BYTES)
        for stage in stages
        if stage.name in planned
    }
    moved |= {f"moved in {IMITATION}": (each.moved_bytes, planned["step"]) for each in stages if each.name == IMITATION}
    return {
        "card": (_planned_peak(stages), card_bytes),
        "RAM": (max(stage.ram_bytes for stage in stages), ram_bytes),
    } | moved


def _planned_peak(stages: Sequence[Stage]) -> int:
    return max(stage.card_bytes for stage in stages if stage.name not in SUPERVISED)


def faults(cell: Cell, process: str, stages: Sequence[Stage]) -> Iterator[str]:
    card_bytes, ram_bytes = cell.limits(process)
    kept_bytes = cell.plan.kept_bytes if process == "trainer" else cell.plan.engine.base_bytes
    for stage in stages:
        if (planned := cell.planned_transfers().get(stage.name)) and stage.moved_bytes > planned + SMALL_BYTES:
            yield f"{stage.name} moves {stage.moved_bytes / 1e9:.2f} GB, not {planned / 1e9:.2f}"
        room_bytes = cell.hardware.machine.free_bytes if stage.name in SUPERVISED else card_bytes
        if stage.card_bytes > room_bytes:
            yield f"{stage.name} takes {stage.card_bytes / 1e9:.2f} GB of the card, not {room_bytes / 1e9:.2f}"
        if stage.ram_bytes > ram_bytes:
            yield f"{stage.name} takes {stage.ram_bytes / 1e9:.2f} GB of RAM, not {ram_bytes / 1e9:.2f}"
        ends_turn = stage.name == "sleep" or (process == "trainer" and cell.plan.role == "full")
        if ends_turn and stage.name not in (FIRST_IMITATION, IMITATION) and stage.left_bytes > 1.001 * kept_bytes:
            yield f"{stage.name} leaves {stage.left_bytes} bytes on the card"
    peak_bytes = _planned_peak(stages)
    if stages[-1].name in ("update", WARM_START) and card_bytes - GPU_OVERHEAD > MAX_EXCESS * peak_bytes:
        yield f"it takes only {peak_bytes / 1e9:.2f} GB of the card, not {card_bytes / 1e9:.2f}"


@contextmanager
def fake_process() -> Iterator[ProcessPoolExecutor]:
    """Yield a process for `measure`. torch looks for a CUDA backend only once, so ours is loaded before torch is."""
    with tempfile.TemporaryDirectory() as folder:
        library = str(_build_backend(Path(folder)))
        with ProcessPoolExecutor(1, get_context("spawn"), _load_backend, (library,)) as pool:
            yield pool


def _load_backend(library: str) -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # Fake tensors would open a context on a real card.
    ctypes.CDLL(library)


def measure(cell: Cell, process: str, until: str = "") -> list[Stage]:
    from benchmarks.gpu.fake_gpu_run import run  # it imports torch

    return run(cell, process, until)


def _build_backend(folder: Path) -> Path:
    torch = Path(distribution("torch").locate_file("torch"))
    if not shutil.which("g++"):
        raise ConfigError("this benchmark needs a C++ compiler. Install the package g++")
    library = folder / "fake_cuda.so"
    source = Path(__file__).with_name("fake_cuda.cpp")
    linking = [f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-Wl,--no-as-needed", "-lc10", "-ltorch_cpu", "-ltorch"]
    subprocess.run(
        ["g++", "-std=c++20", "-shared", "-fPIC", f"-I{torch}/include", source, *linking, "-o", library], check=True
    )
    return library
