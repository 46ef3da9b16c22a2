"""The cells of `p2prl plan --table` stay within their plans, and the check finds planted faults."""

from unittest.mock import patch

import pytest

from benchmarks.gpu.fake_gpu import PROCESSES, SMALL_BYTES, cells, fake_process, faults, measure
from p2prl.planning.machine import GPU_OVERHEAD, make_plan

pytestmark = [pytest.mark.slow, pytest.mark.needs("g++")]
CELLS = cells()
QUICK = ("Qwen3 0.6B, full, 8 GB", "Qwen3 4B, LoRA, 8 GB")  # one takes turns, and one generates in int8


@pytest.fixture(scope="module")
def gpu():
    with fake_process() as process:
        yield process


@pytest.fixture(scope="module")
def stages_of(gpu):
    """Measures a process once for the settings that many cells share."""
    runs = {}

    def measured(cell, process):
        settings = cell.settings(process)
        if settings not in runs:
            runs[settings] = gpu.submit(measure, cell, process).result()
        return runs[settings]

    return measured


@pytest.mark.parametrize(
    "name",
    [
        name if name in QUICK else pytest.param(name, marks=pytest.mark.long)
        for name in CELLS
        if CELLS[name].plan.role != "relay"
    ],
)
def test_a_cell_stays_within_its_plan(stages_of, name):
    cell = CELLS[name]
    for process in PROCESSES[cell.plan.role]:
        stages = stages_of(cell, process)
        assert not list(faults(cell, process, stages))
        for stage in stages:
            if stage.name in ("generate", "step") or (stage.name == "wake" and not cell.plan.engine.state_tokens):
                assert stage.card_bytes > 0.7 * (cell.limits(process)[0] - GPU_OVERHEAD)
                assert stage.uses_tensor_cores == ("T4" not in name)
        if process == "trainer" and cell.plan.training == "full":  # A frozen base model only maps its file.
            assert max(stage.ram_bytes for stage in stages) > 0.9 * cell.plan.resting.total


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("Qwen3 1.7B, LoRA, 24 GB", 1 / 5),
        ("Qwen3 1.7B, LoRA, 12 GB", 3),
        pytest.param("Qwen3 4B, LoRA, 12 GB", 3, marks=pytest.mark.long),
    ],
)
def test_a_lora_step_moves_little_and_no_frozen_weight_comes_back(stages_of, name, limit):
    cell = CELLS[name]
    plan = cell.plan
    turns = [stage for stage in stages_of(cell, "trainer") if stage.name in ("step", "shared step")]
    stages = [*stages_of(cell, "engine"), *stages_of(cell, "vllm")]
    loads = [stage.moved_bytes for stage in stages if stage.name in ("wake", "update")]
    assert plan.role == "full" and (len(turns), len(loads)) == (2, 3)
    assert max(turn.moved_bytes for turn in turns) + max(loads) <= limit * plan.model_bytes
    assert turns[0].moved_bytes + max(loads) == pytest.approx(plan.moved_bytes, abs=SMALL_BYTES)
    assert max(stage.down_bytes for stage in stages) < 10**6
    # Adapters, their gradient and their optimiser come back, with 26 bytes for each of a version's two.
    assert max(turn.down_bytes for turn in turns) < 14 * plan.version_bytes


def test_cells_have_the_role_and_ram_of_the_table_which_assumes_vllm():
    for cell in CELLS.values():
        shown = make_plan(cell.recipe, cell.shape, cell.hardware)
        assert (cell.plan.role, cell.plan.ram_bytes(shown.role)) == (shown.role, shown.ram_bytes(shown.role))


def sleep_in_ram(cell):
    with patch("p2prl.rollout.module_weights.ModuleWeights.discard", lambda weights: weights.module.cpu()):
        return measure(cell, "engine", "sleep")


def test_an_engine_that_sleeps_in_ram_is_found(gpu):
    cell = CELLS[QUICK[0]]
    (fault,) = faults(cell, "engine", gpu.submit(sleep_in_ram, cell).result())
    assert "sleep takes 1.19 GB of RAM" in fault


def move_before_quantising(cell):
    from p2prl.trainer.model.adapters import adapt

    with patch("p2prl.trainer.model.policy.adapt", lambda module, *others: adapt(module.to("cuda"), *others)):
        return measure(cell, "trainer", "load")


def test_a_4_bit_learner_loads_within_its_plan(gpu):
    cell = CELLS["Qwen3 8B, LoRA, 4 bits, 12 GB"]
    assert not list(faults(cell, "trainer", gpu.submit(measure, cell, "trainer", "load").result()))


@pytest.mark.long
def test_a_learner_that_moves_before_it_quantises_is_found(gpu):
    cell = CELLS["Qwen3 8B, LoRA, 4 bits, 12 GB"]
    (fault,) = faults(cell, "trainer", gpu.submit(move_before_quantising, cell).result())
    assert "load takes 16." in fault and "of the card" in fault
