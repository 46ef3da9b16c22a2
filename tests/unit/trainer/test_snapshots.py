"""A node's trainer leaves snapshots to publish, takes steps back, and writes checkpoints beside its next request."""

import threading
from pathlib import Path

import msgspec
import pytest
import torch

from p2prl.models.state import state_hash
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.step_records import DeltaBase
from p2prl.trainer import checkpoint, protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import checkpoint_in_background, reply_to
from p2prl.trainer.trainer import Trainer


@pytest.fixture
def memory():
    files = MemoryFiles(2**30)
    yield files
    files.close()


def trainer_of(recipe, policy, folder):
    return Trainer(recipe, policy, folder / "checkpoints")


def train(trainer, policy, tools, path, seed=1, copied=None):
    return reply_to(trainer, protocol.Train(seed, tools.make_step(policy, 4, seed), str(path), copied))


def state_of(policy):
    moments = [value for state in policy.optimiser.moments.values() for value in state.values()]
    return [value.clone() for value in (*policy.masters.values(), *moments)]


def test_a_snapshot_in_memory_is_the_versions_state_file(recipe, policy, tools, tmp_path, memory):
    path = memory.create(1)
    report = train(trainer_of(recipe, policy, tmp_path), policy, tools, path).report
    assert report.version.hash == policy.write_weights(tmp_path / "stored")
    assert path.read_bytes() == (tmp_path / "stored").read_bytes()


def test_no_room_for_the_snapshot_fails_the_step_before_it_changes_anything(recipe, policy, tools, tmp_path):
    before, version = state_of(policy), policy.version
    assert isinstance(train(trainer_of(recipe, policy, tmp_path), policy, tools, "/dev/full"), protocol.Failed)
    assert policy.version == version and all(map(torch.equal, before, state_of(policy), strict=True))


def test_going_back_from_discarded_steps_keeps_the_optimiser(recipe, policy, tools, tmp_path):
    trainer = trainer_of(recipe, policy, tmp_path)
    published, *_ = (train(trainer, policy, tools, tmp_path / f"{seed}", seed).report for seed in (1, 2, 3))
    trainer.handle(protocol.Follow(4, published.path, published.version))
    assert policy.write_weights(tmp_path / "again") == published.version.hash
    assert policy.optimiser.num_steps == 3


def test_a_checkpoint_beside_the_next_step_has_the_state_from_before_it(
    recipe, policy, tools, tmp_path, memory, monkeypatch
):
    trainer = trainer_of(recipe, policy, tmp_path)
    first = train(trainer, policy, tools, memory.create(1)).report
    expected = state_of(policy)
    next_step = tools.make_step(policy, 4, 2)
    is_computing, has_replied, replies = threading.Event(), threading.Event(), []
    fill_state = checkpoint.fill_state
    monkeypatch.setattr(checkpoint, "fill_state", lambda *args: is_computing.wait(60) and fill_state(*args))
    trainer.report_progress(is_computing.set)
    assert trainer.can_overlap_checkpoint
    request = protocol.Checkpoint(5, str(memory.create(1)))
    checkpoint_in_background(trainer, request, lambda reply: (replies.append(reply), has_replied.set()))
    second = trainer.handle(protocol.Train(6, next_step, str(memory.create(1)))).report
    assert has_replied.wait(60) and second.version.step == 2 and not (tmp_path / "checkpoints").exists()

    standby = Policy.load(recipe, tmp_path)
    standby.follow(Path(first.path), first.version)
    assert checkpoint.restore_moments(standby, tmp_path / "none", copied=replies[0].file) == (first.version, [])
    restored = state_of(standby)
    assert len(restored) == len(expected) and all(map(torch.equal, expected, restored, strict=True))


def test_a_damaged_copy_is_passed_over(recipe, policy, tools, tmp_path, memory):
    trainer = trainer_of(recipe, policy, tmp_path)
    train(trainer, policy, tools, memory.create(1))
    path = memory.create(1)
    copied = trainer.handle(protocol.Checkpoint(2, str(path))).file
    path.write_bytes(b"other")
    reply = train(trainer, policy, tools, tmp_path / "next", 3, copied)
    assert state_hash(tmp_path / "next") == reply.report.version.hash
    assert any("can't be used" in note.text and note.is_warning for note in reply.notes)


def test_an_old_checkpoint_gives_a_paced_recipe_its_second_moments_alone(recipe, policy, tools, tmp_path):
    train(trainer_of(recipe, policy, tmp_path), policy, tools, tmp_path / "first")
    checkpoint.save(policy, tmp_path / "saved", 0.0)
    squares = policy.optimiser.second_moment_sum()
    later = Policy.load(recipe, tmp_path)
    later.follow(tmp_path / "first", msgspec.structs.replace(policy.version, step=protocol.MAX_BEHIND + 2))
    assert checkpoint.restore_moments(later, tmp_path / "saved", protocol.max_behind(20))[0] is None
    assert checkpoint.restore_moments(later, tmp_path / "saved", protocol.max_behind(0))[0] == policy.version
    assert later.optimiser.second_moment_sum() == squares > 0
    assert not any(state["exp_avg"].any() for state in later.optimiser.moments.values())


def test_a_lora_run_that_goes_back_to_the_base_publishes_adapters_that_change_nothing(recipe, tools, tmp_path):
    learner = recipe.learner.model_copy(update={"training": "lora", "learning_rate": 1e-2})
    recipe = recipe.model_copy(update={"learner": learner})
    policy, follower = (Policy.load(recipe, tmp_path) for _ in range(2))
    base = DeltaBase(policy.version, "")

    def logits_of(report=None):
        if report:
            follower.follow(Path(report.path), report.version)
        return follower.module(input_ids=torch.tensor([[5, 6, 7]])).logits

    expected = logits_of()
    trainer = trainer_of(recipe, policy, tmp_path)
    assert not logits_of(train(trainer, policy, tools, tmp_path / "1").report).equal(expected)
    undone = trainer.handle(protocol.Train(2, tools.make_step(policy, 4, 2), str(tmp_path / "2"), restored=base))
    assert logits_of(undone.report).equal(expected)


def test_a_recovery_has_the_old_weights_and_no_checkpoint_brings_the_old_optimiser_back(
    recipe, policy, tools, tmp_path
):
    trainer = trainer_of(recipe, policy, tmp_path)
    best, _ = (train(trainer, policy, tools, tmp_path / f"{seed}", seed).report for seed in (1, 2))
    trainer.handle(protocol.Checkpoint(3))
    restored = DeltaBase(best.version, best.path)
    undone = trainer.handle(
        protocol.Train(4, tools.make_step(policy, 4, 3), str(tmp_path / "3"), restored=restored)
    ).report
    assert (undone.version.step, undone.version.hash) == (3, best.version.hash)

    restarted = Policy.load(recipe, tmp_path)
    other = trainer_of(recipe, restarted, tmp_path)
    other.handle(protocol.Follow(1, undone.path, undone.version, recovery_step=3))
    step = tools.make_step(policy, 4, 4)
    rates = []
    for each, share in ((trainer, 1.0), (other, 0.5)):
        request = protocol.Train(
            5, msgspec.structs.replace(step, rate_share=share), str(tmp_path / f"{share}"), recovery_step=3
        )
        rates.append(each.handle(request).report.metrics["lr"])
    assert policy.optimiser.num_steps == restarted.optimiser.num_steps == 1 and rates[0] == 2 * rates[1] > 0
