"""A trainer that shares its GPU gives all of the memory back, after every kind of request and failure."""

import gc
from unittest.mock import patch

import pytest
import torch
from msgspec.structs import replace

from benchmarks.speed import step_run
from p2prl.learner.committee.leader import unit_of
from p2prl.recipe import find
from p2prl.step_records import PartFile
from p2prl.trainer import protocol
from p2prl.trainer.model.adapters import Adapter
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.trainer import Trainer, reply_to
from p2prl.trainer.version_files import Folders
from tests import pretended_gpu

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gpu():
    with pretended_gpu.process() as process:
        yield process


def run_out_of_memory(*_, **__):
    raise torch.OutOfMemoryError("CUDA out of memory")


def held_when_emptied(case, folder):
    """Return the kind of reply, and the values on the GPU when torch's cache was last emptied."""
    recipe = find("addition-lora" if case == "failed move" else "addition")[0]
    policy = Policy.load(recipe, folder, pretended_gpu.NAME, offloads=True)
    trainer = Trainer(recipe, policy, Folders(folder, folder), folder / "checkpoints", pass_tokens=64)
    completions = torch.arange(12).view(1, 4, 3)
    step = step_run.step_of(policy, torch.arange(4)[None], completions, -torch.ones(completions.shape))
    if case == "failed step":
        policy.head.logprobs = run_out_of_memory
    if case == "failed move":
        last = list(policy.module.children())[-1]
        move = last._apply
        moves = iter([run_out_of_memory])
        last._apply = lambda *given: next(moves, move)(*given)
    held = [None]

    def count():
        held.append(sum(each.numel() for each in gc.get_objects() if type(each) is pretended_gpu.GpuTensor))

    gc.collect()
    request = protocol.Compute(0, step, str(folder / "part")) if case == "gradient" else protocol.Train(0, step)
    request = protocol.Add(0, step, True) if case == "sum" else request
    with patch.multiple(torch.cuda, empty_cache=count, is_available=lambda: True):
        reply = reply_to(trainer, request)
    assert not isinstance(reply, protocol.UntrainableBatch), reply.message
    return type(reply), held[-1]


@pytest.mark.parametrize(
    ("case", "reply"),
    [
        ("step", protocol.Trained),
        ("gradient", protocol.Computed),
        ("sum", protocol.Added),
        ("failed step", protocol.Failed),
        ("failed move", protocol.Failed),
    ],
)
def test_nothing_is_left_on_the_gpu(gpu, tmp_path, case, reply):
    assert gpu.submit(held_when_emptied, case, tmp_path).result() == (reply, 0)


def shared_adapter_step(folder, offloads):
    """Return the version after a shared step on followed adapters, and the devices on which they were merged."""
    recipe = find("addition-lora")[0]
    learner = recipe.learner.model_copy(update={"committee": 2, "part_share": 1.0})
    recipe = recipe.model_copy(update={"revision": 2, "learner": learner})
    policies = [Policy.load(recipe, folder, pretended_gpu.NAME, offloads=offloads) for _ in range(2)]
    first, second = (Trainer(recipe, each, Folders(folder, folder), folder / "checkpoints", 1, 64) for each in policies)
    completions = torch.arange(24).view(2, 4, 3) % 11
    given = torch.arange(8).view(2, 4), completions, -torch.ones(completions.shape)
    report = first.handle(protocol.Train(0, step_run.step_of(policies[0], *given))).report
    devices = set()
    update = Adapter.update
    with patch.object(Adapter, "update", lambda self: (devices.add(self.a.device.type), update(self))):
        second.handle(protocol.Follow(0, report.path, report.version))
        step = step_run.step_of(policies[1], *given)
        own, theirs = (unit_of(step, [name]) for name in step.group_ids)
        first.handle(protocol.Compute(0, theirs, str(folder / "part")))
        second.handle(protocol.Add(0, own, True))
        second.handle(protocol.Add(0, replace(theirs, parts=(PartFile(str(folder / "part"), 1),)), False))
        report = second.handle(protocol.Train(0, step, is_summed=True)).report
    assert report.metrics["grad_norm"] > 0
    return report.version, report.log_ratios, devices


def test_offloaded_adapters_are_merged_on_the_gpu_with_the_same_result(gpu, tmp_path):
    resident, offloaded = (gpu.submit(shared_adapter_step, tmp_path, offloads).result() for offloads in (False, True))
    assert offloaded == resident and "cpu" not in offloaded[-1]
