"""A trainer that shares its GPU gives all of the memory back, after every kind of request and failure."""

import gc
from unittest.mock import patch

import pytest
import torch

from benchmarks.speed import step_run
from p2prl.recipe import find
from p2prl.trainer import protocol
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
    with patch.multiple(torch.cuda, empty_cache=count, is_available=lambda: True):
        reply = reply_to(trainer, request)
    assert not isinstance(reply, protocol.UntrainableBatch), reply.message
    return type(reply), held[-1]


@pytest.mark.parametrize(
    ("case", "reply"),
    [
        ("step", protocol.Trained),
        ("gradient", protocol.Computed),
        ("failed step", protocol.Failed),
        ("failed move", protocol.Failed),
    ],
)
def test_nothing_is_left_on_the_gpu(gpu, tmp_path, case, reply):
    assert gpu.submit(held_when_emptied, case, tmp_path).result() == (reply, 0)
