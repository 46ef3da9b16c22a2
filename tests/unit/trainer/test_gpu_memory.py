"""A trainer that shares its GPU gives all of the memory back, at the end of every kind of turn."""

import gc
from unittest.mock import patch

import pytest
import torch
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from benchmarks.speed import step_run
from p2prl.learner.committee.leader import unit_of
from p2prl.step_records import PartFile
from p2prl.trainer import protocol
from p2prl.trainer.model.adapters import Adapter
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests import pretended_gpu
from tests.snapshots import train_request

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gpu():
    with pretended_gpu.process() as process:
        yield process


def run_out_of_memory(*_, **__):
    raise torch.OutOfMemoryError("CUDA out of memory")


def held_when_emptied(case, folder):
    """Return the kind of reply, and the values on the GPU when torch's cache was last emptied."""
    recipe = plain_recipe("addition-lora" if case in ("failed move", "adapters") else "addition")[0]
    policy = Policy.load(recipe, folder, pretended_gpu.NAME, offloads=True)
    trainer = Trainer(recipe, policy, folder / "checkpoints", pass_tokens=64)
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
    request = protocol.Compute(0, step, str(folder / "part")) if case == "gradient" else train_request(0, step, folder)
    request = protocol.Add(0, step, True) if case == "sum" else request
    with patch.multiple(torch.cuda, empty_cache=count, is_available=lambda: True):
        reply = reply_to(trainer, request)
        assert reply_to(trainer, protocol.EndTurn(1)) == protocol.TurnEnded(1)
    assert not isinstance(reply, protocol.UntrainableBatch), reply.message
    return type(reply), held[-1]


@pytest.mark.parametrize(
    ("case", "reply"),
    [
        ("step", protocol.Trained),
        ("adapters", protocol.Trained),
        ("gradient", protocol.Computed),
        ("sum", protocol.Added),
        ("failed step", protocol.Failed),
        ("failed move", protocol.Failed),
    ],
)
def test_nothing_is_left_on_the_gpu(gpu, tmp_path, case, reply):
    assert gpu.submit(held_when_emptied, case, tmp_path).result() == (reply, 0)


def adapter_trainer(folder, offloads=True, pass_tokens=64):
    recipe = plain_recipe("addition-lora")[0]
    learner = recipe.learner.model_copy(update={"committee": 2, "part_share": 1.0})
    recipe = recipe.model_copy(update={"learner": learner})
    policy = Policy.load(recipe, folder, pretended_gpu.NAME, offloads=offloads)
    return policy, Trainer(recipe, policy, folder / "checkpoints", pass_tokens)


def step_for(policy, length=3):
    completions = torch.arange(8 * length).view(2, 4, length) % 11
    return step_run.step_of(policy, torch.arange(8).view(2, 4), completions, -torch.ones(completions.shape))


def shared_adapter_step(folder, offloads):
    """Return the report of a checked, shared step, and where the base lay in each of the leader's merges."""
    policy, leader = adapter_trainer(folder, offloads)
    _, member = adapter_trainer(folder, offloads)
    report = leader.handle(train_request(0, step_for(policy), folder)).report
    leader.handle(protocol.EndTurn(0))
    member.handle(protocol.Follow(0, report.path, report.version))
    step = step_for(policy)
    own, theirs = (unit_of(step, [name]) for name in step.group_ids)
    path = str(folder / "part")
    member.handle(protocol.Compute(0, theirs, path))
    merges = []
    adapter = next(iter(policy.adapters.values()))
    adapter.update = lambda: (merges.append((adapter.base.device.type, adapter.a.device.type)), Adapter.update(adapter))
    theirs = replace(theirs, parts=(PartFile(path, 1),))
    leader.handle(protocol.Add(0, own, True))
    leader.handle(protocol.Check(0, theirs, path))
    leader.handle(protocol.Add(0, theirs, False))
    report = leader.handle(train_request(0, step, folder, is_summed=True)).report
    assert report.metrics["grad_norm"] > 0
    leader.handle(protocol.EndTurn(0))
    assert adapter.base.is_cpu == offloads
    assert policy.make_room() != offloads and adapter.base.is_cpu and not policy.make_room()
    assert all(weight.is_cpu == offloads for weight in policy.module.parameters())
    return (report.version, report.log_ratios), merges


def test_a_shared_step_merges_once_on_the_gpu_and_has_one_result_wherever_the_base_lies(gpu, tmp_path):
    results = set()
    for offloads in (False, True):
        result, merges = gpu.submit(shared_adapter_step, tmp_path, offloads).result()
        assert merges == [("cpu" if offloads else pretended_gpu.NAME, pretended_gpu.NAME)]
        results.add(result)
    assert len(results) == 1


def long_and_short_step(folder, pass_tokens):
    """Return each step's gradient norm, and whether its layers were checkpointed."""
    policy, trainer = adapter_trainer(folder, pass_tokens=pass_tokens)
    layer = policy.module.model.layers[0]
    results = []
    seen = []
    layer.register_forward_pre_hook(lambda *_: seen.append(layer.training and layer.gradient_checkpointing))
    for length in (12, 3):
        seen.clear()
        report = trainer.handle(train_request(0, step_for(policy, length), folder)).report
        results.append((report.metrics["grad_norm"], any(seen)))
    return tuple(zip(*results, strict=True))


def test_layers_are_checkpointed_only_while_a_sequence_does_not_fit(gpu, tmp_path):
    roomy, tight = (gpu.submit(long_and_short_step, tmp_path, tokens).result() for tokens in (256, 12))
    assert (roomy[1], tight[1]) == ((False, False), (True, False))
    assert tight[0] == pytest.approx(roomy[0], rel=1e-3)
