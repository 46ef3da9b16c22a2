"""A shared step is a lone learner's up to quantisation, and an unshared one is that bit for bit."""

import contextlib
import math
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl.errors import BadRecord, LearnerError
from p2prl.learner.committee.leader import unit_of
from p2prl.recipe import Recipe, presets
from p2prl.step_records import AUTOMATIC_RATE, DeltaBase, PartFile
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import compression, dense
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request
from tests.unit.trainer.conftest import make_step
from tests.unit.trainer.test_partials import relative_error


def trainer_of(folder, name="addition-lora", objective=presets.HUB_OBJECTIVE, **learner):
    values = plain_recipe(name)[0].model_dump(by_alias=True) | {"objective": objective}
    values["learner"] |= {"committee": 3, "part_share": 1.0, "learning_rate": "auto", "warmup_steps": 8} | learner
    values["learner"] |= {"groups_per_step": 6}
    recipe = Recipe.model_validate(values)
    return Trainer(recipe, Policy.load(recipe, folder / "models"), folder / "checkpoints")


def computed(member, step, group_ids, path):
    unit = unit_of(step, group_ids)
    member.handle(protocol.Compute(0, unit, str(path)))
    return replace(unit, parts=(PartFile(str(path), len(group_ids)),))


def applied(trainer, request):
    """Return a step's report, and the gradient that the optimiser got."""
    seen = []
    apply = trainer._policy.apply
    trainer._policy.apply = lambda gradient, *rest: (apply(gradient, *rest), seen.extend(map(torch.clone, gradient)))
    return trainer.handle(request).report, seen


@pytest.mark.parametrize(("name", "bits", "error"), [("addition-lora", 4, 0.2), ("addition", 8, 0.015)])
def test_lone_steps_are_identical_and_a_shared_one_differs_only_by_quantisation(tmp_path, name, bits, error):
    lone = trainer_of(tmp_path, name, committee=1)
    leader, member = (trainer_of(tmp_path, name, part_bits=bits) for _ in range(2))
    stale = make_step(lone._policy, 6, 9, age=5)
    for seed in range(5):
        request = train_request(0, make_step(lone._policy, 6, seed), tmp_path)
        report = lone.handle(request).report
        assert leader.handle(request).report.version == report.version
    assert all(map(torch.equal, lone._policy.masters.values(), leader._policy.masters.values(), strict=True))
    member.handle(protocol.Follow(0, report.path, report.version))
    step = replace(stale, parent=report.version)
    ids = step.group_ids
    units = [unit_of(step, ids[:1]), computed(member, step, ids[1:4], tmp_path / "a"), unit_of(step, ids[4:5])]
    for number, unit in enumerate([*units, computed(member, step, ids[5:], tmp_path / "b")]):
        leader.handle(protocol.Add(0, unit, is_first=not number))
    assert isinstance(leader.handle(protocol.Check(0, units[1], str(tmp_path / "a"))), protocol.Checked)
    shared, gradient = applied(leader, train_request(0, step, tmp_path, is_summed=True))
    alone, wanted = applied(lone, train_request(0, step, tmp_path))
    assert 0 < relative_error(gradient, wanted) < error
    assert alone.metrics["lr"] <= 6 / 8 * alone.metrics[AUTOMATIC_RATE]
    for metric in ("tokens", "lr_multiplier", "loss"):
        assert shared.metrics[metric] == pytest.approx(alone.metrics[metric], rel=1e-4), metric
    assert shared.metrics["grad_norm"] == pytest.approx(alone.metrics["grad_norm"], rel=error / 4)
    for ours, theirs in zip(shared.log_ratios, alone.log_ratios, strict=True):
        assert sorted(ours) == pytest.approx(sorted(theirs), abs=1e-4)


@pytest.mark.parametrize(("name", "share", "error"), [("addition-lora", 1.0, 0.1), ("addition", 0.01, 0.35)])
def test_compressed_gradients_suggest_about_the_rate_of_a_lone_step(tmp_path, monkeypatch, name, share, error):
    monkeypatch.setattr("p2prl.trainer.automatic_rate.NOISE_SHARE", 1e-3)  # No bound is reached.
    monkeypatch.setattr("p2prl.recipe.sections.CAUTIOUS_RATES", {"full": 0.0, "lora": 0.0})
    lone, leader, member = (trainer_of(tmp_path, name, part_share=share) for _ in range(3))
    step = make_step(lone._policy, 12, 0)
    ids = step.group_ids
    parts = (computed(member, step, ids[first : first + 4], tmp_path / str(first)) for first in (4, 8))
    for number, unit in enumerate([unit_of(step, ids[:4]), *parts]):
        leader.handle(protocol.Add(0, unit, is_first=not number))
    shared = leader.handle(train_request(0, step, tmp_path, is_summed=True)).report.metrics[AUTOMATIC_RATE]
    assert shared == pytest.approx(lone.handle(train_request(0, step, tmp_path)).report.metrics[AUTOMATIC_RATE], error)


def test_the_rate_follows_sparse_gradients_in_a_step_without_a_group_of_the_leader(tmp_path, monkeypatch):
    monkeypatch.setattr("p2prl.trainer.automatic_rate.NOISE_SHARE", 1e-3)
    monkeypatch.setattr("p2prl.recipe.sections.CAUTIOUS_RATES", {"full": 0.0, "lora": 0.0})
    leader, member = (trainer_of(tmp_path, "addition", part_share=0.01) for _ in range(2))
    step = make_step(leader._policy, 6, 0)
    leader.handle(protocol.Add(0, step, is_first=True))
    first = leader.handle(train_request(0, step, tmp_path, is_summed=True)).report
    member.handle(protocol.Follow(0, first.path, first.version))
    step = replace(step, parent=first.version)
    leader.handle(protocol.Add(0, computed(member, step, step.group_ids, tmp_path / "part"), is_first=True))
    second = leader.handle(train_request(0, step, tmp_path, is_summed=True)).report
    assert second.metrics[AUTOMATIC_RATE] == pytest.approx(first.metrics[AUTOMATIC_RATE], rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["addition", "addition-lora"])
def test_a_float32_member_passes_the_checks_of_a_bfloat16_leader(tmp_path, monkeypatch, name):
    trainers = []
    for dtype in ("bfloat16", "float32"):
        monkeypatch.setattr("p2prl.trainer.model.policy.fastest_dtype", lambda device, dtype=dtype: dtype)
        trainers.append(
            trainer_of(tmp_path, name, compute="auto", learning_rate=plain_recipe(name)[0].learner.learning_rate)
        )
    leader, member = trainers
    reports = []
    for seed in range(4):
        step = make_step(member._policy, 6, seed)
        before = DeltaBase(reports[-2].version, reports[-2].path) if seed > 1 else None
        for begin in (0, 3):
            unit = computed(member, step, step.group_ids[begin : begin + 3], tmp_path / "part")
            assert isinstance(reply_to(leader, protocol.Check(0, unit, unit.parts[0].path, before)), protocol.Checked)
            leader.handle(protocol.Add(0, unit, is_first=not begin))
        reports.append(leader.handle(train_request(0, step, tmp_path, is_summed=True)).report)
        member.handle(protocol.Follow(0, reports[-1].path, reports[-1].version))


@pytest.mark.parametrize(("factor", "passes"), [(1.0, True), (0.5, False), (-1.0, False)])
@pytest.mark.parametrize("faulty", [0, 1], ids=["leader", "member"])
def test_only_a_check_shows_a_wrong_backward_pass_on_either_side(tmp_path, faulty, factor, passes):
    leader, member = trainers = [trainer_of(tmp_path, "addition") for _ in range(2)]
    for value in trainers[faulty]._policy.trained:
        value.register_hook(lambda gradient: factor * gradient)
    step = make_step(leader._policy, 4, 1)
    unit = computed(member, step, step.group_ids, tmp_path / "part")
    assert isinstance(reply_to(leader, protocol.Add(0, unit, True)), protocol.Added)
    reply = reply_to(leader, protocol.Check(0, unit, unit.parts[0].path))
    assert isinstance(reply, protocol.Checked if passes else protocol.BadPartials)


@pytest.mark.parametrize("share", [1.0, 0.01])
def test_refused_gradients_and_abandoned_steps_leave_no_trace(tmp_path, share):
    lone, leader, member = (trainer_of(tmp_path, "addition", part_share=share) for _ in range(3))
    step = make_step(lone._policy, 6, 1)
    unit = computed(member, step, step.group_ids, tmp_path / "a")
    norm = leader.handle(protocol.Add(0, unit, True)).norm
    assert isinstance(
        reply_to(leader, train_request(0, unit_of(step, step.group_ids[1:]), tmp_path, is_summed=True)), protocol.Failed
    )
    assert 0.3 < norm / leader.handle(protocol.Add(0, step, True)).norm < 1.1
    assert leader.handle(protocol.Add(0, unit, False, norm / 2)).norm == norm
    path = Path(unit.parts[0].path)
    path.write_bytes(path.read_bytes() + b"x")
    assert isinstance(reply_to(leader, protocol.Add(0, unit, False)), protocol.BadPartials)
    member._policy.trained[0].data.mul_(2)
    computed(member, step, step.group_ids, path)
    assert "other weights" in reply_to(leader, protocol.Add(0, unit, False)).found[0]
    summed = leader.handle(train_request(0, step, tmp_path, is_summed=True))
    lone.handle(protocol.Add(0, step, True))
    assert summed.report.version == lone.handle(train_request(0, step, tmp_path, is_summed=share < 1)).report.version


def test_the_leaders_unit_is_as_sparse_as_a_members(tmp_path):
    one, other = (trainer_of(tmp_path, "addition", part_share=0.01) for _ in range(2))
    step = make_step(one._policy, 4, 1)
    other.handle(protocol.Add(0, computed(one, step, step.group_ids, tmp_path / "a"), True))
    one.handle(protocol.Add(0, step, True))
    own, sent = (applied(trainer, train_request(0, step, tmp_path, is_summed=True))[1] for trainer in (one, other))
    assert relative_error(own, sent) < 1e-6


@pytest.mark.parametrize("bits", range(3, 9))
def test_dense_blocks_round_to_half_a_step_also_into_shards(bits):
    flat = torch.rand(300_001, generator=torch.Generator().manual_seed(0)) * 2 - 1
    flat[:1000] = 0
    data = dense.encode(flat.split([7, 270_000, 29_994]), bits)
    assert len(data) <= protocol.gradient_bytes(len(flat), 1.0, bits)
    shards = [torch.zeros(5), torch.zeros(100_000), torch.zeros(1)]
    begins = [2, 170_000, 300_000, len(flat)]
    compression.add_runs(dense.decode(memoryview(data), len(flat), bits), shards, begins)
    for shard, begin in zip(shards, begins, strict=False):
        assert (shard - flat[begin:][: len(shard)]).abs().max() <= 0.501 / (2 ** (bits - 1) - 1)


def test_damaged_dense_blocks_are_refused_or_finite():
    with pytest.raises(LearnerError):
        dense.encode([torch.tensor([1.0, math.nan])], 4)
    data = dense.encode([torch.linspace(-1, 1, 600)], 4)
    for bad in (*(data[:end] for end in range(len(data))), b"\xff" * 4 + data[4:], dense.encode([torch.ones(600)], 8)):
        with pytest.raises(BadRecord):
            list(dense.decode(memoryview(bad), 600, 4))
    source = random.Random(0)
    for _ in range(2000):
        damaged = bytearray(data)
        damaged[source.randrange(len(data))] = source.randrange(256)
        with contextlib.suppress(BadRecord):
            (run,) = dense.decode(memoryview(damaged), 600, 4)
            assert np.isfinite(run.values).sum() == 600


@pytest.mark.parametrize(("low", "high"), [(0.0, 1.0), (-70.0, 30.0)])
def test_a_member_with_only_failed_groups_explores_as_a_lone_learner_would(tmp_path, low, high):
    lone, leader, member = (trainer_of(tmp_path, part_bits=8) for _ in range(3))
    step = make_step(lone._policy, 4, 0)
    groups = tuple(
        replace(group, trajectories=tuple(replace(each, reward=reward) for each in group.trajectories))
        for group, reward in zip(step.groups, (high, high, low, low), strict=True)
    )
    step = replace(step, groups=groups, reward_range=(low, high))
    _, wanted = applied(lone, train_request(0, step, tmp_path))
    step = replace(step, mean_reward=0.5)
    leader.handle(protocol.Add(0, unit_of(step, step.group_ids[:2]), is_first=True))
    leader.handle(protocol.Add(0, computed(member, step, step.group_ids[2:], tmp_path / "a"), is_first=False))
    report, gradient = applied(leader, train_request(0, step, tmp_path, is_summed=True))
    assert 0 < relative_error(gradient, wanted) < 0.02 and report.metrics["explored_fraction"] == 0.5
