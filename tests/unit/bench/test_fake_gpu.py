"""The cells of the table in docs/scaling.md stay within their plans, and the check finds planted faults."""

from unittest.mock import patch

import pytest

from benchmarks.gpu.fake_gpu import PROCESSES, cells, fake_process, faults, measure
from p2prl.errors import ConfigError
from p2prl.operations.gpus import hypothetical_hardware
from p2prl.planning.machine import GPU_OVERHEAD, make_plan

pytestmark = pytest.mark.slow
CELLS = cells()
QUICK = ("Qwen3 0.6B, full, 8 GB", "Qwen3 4B, LoRA, 8 GB")  # one takes turns, and one generates in int8


@pytest.fixture(scope="module")
def gpu():
    try:
        with fake_process() as process:
            yield process
    except ConfigError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def runs():
    """The measured stages by their settings, which many cells share."""
    return {}


@pytest.mark.parametrize(
    "name",
    [
        name if name in QUICK else pytest.param(name, marks=pytest.mark.long)
        for name in CELLS
        if CELLS[name].plan.role != "relay"
    ],
)
def test_a_cell_stays_within_its_plan(gpu, runs, name):
    cell = CELLS[name]
    for process in PROCESSES[cell.plan.role]:
        settings = cell.settings(process)
        if settings not in runs:
            runs[settings] = gpu.submit(measure, cell, process).result()
        stages = runs[settings]
        assert not list(faults(cell, process, stages))
        for stage in stages:
            if stage.name in ("generate", "step", "wake"):
                assert stage.card_bytes > 0.7 * (cell.limits(process)[0] - GPU_OVERHEAD)
                assert stage.uses_tensor_cores
        if process == "trainer":
            assert stages[-1].ram_bytes > 0.9 * cell.plan.resting.total


def test_cells_have_the_role_and_ram_of_the_table_which_assumes_vllm():
    for cell in CELLS.values():
        shown = make_plan(cell.recipe, cell.shape, hypothetical_hardware(str(cell.card_bytes)))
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
