import copy

import pytest
import torch

from p2prl.errors import StoreError
from p2prl.records import Version
from p2prl.trainer import checkpoint, protocol
from p2prl.trainer.collate import collate
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request


def advance(policy: Policy, recipe, tools, seed: int) -> None:
    step = tools.make_step(policy, 2, seed)
    apply_gradient(policy, compute_gradient(policy, collate(step, 64), recipe), recipe, 1.0)
    policy.version = Version(1, policy.version.step + 1, bytes([seed]) * 32)


def same(one: Policy, other: Policy) -> bool:
    return all(torch.equal(one.masters[name], other.masters[name]) for name in one.masters)


def test_a_restored_learner_continues_exactly(policy, recipe, tools, tmp_path) -> None:
    advance(policy, recipe, tools, 1)
    checkpoint.save(policy, tmp_path, 1.0)
    other = Policy.load(recipe, tmp_path / "models")
    assert checkpoint.restore_newest(other, tmp_path) == (policy.version, [])
    assert same(policy, other)
    advance(policy, recipe, tools, 2)
    advance(other, recipe, tools, 2)
    assert same(policy, other)


@pytest.fixture
def free(recipe):
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"optimiser": "schedule_free"})})


def test_a_schedule_free_learner_warms_up_and_continues_exactly(free, tools, tmp_path) -> None:
    policy, other = (Policy.load(free, tmp_path / "models") for _ in range(2))
    start = policy.masters
    advance(policy, free, tools, 1)
    longest = max((master - start[name]).abs().max().item() for name, master in policy.masters.items())
    assert 0 < longest < 1.01 * free.learner.learning_rate / 5
    for seed in range(2, 8):
        advance(policy, free, tools, seed)
    checkpoint.save(policy, tmp_path, 1.0)
    assert checkpoint.restore_newest(other, tmp_path) == (policy.version, [])
    for each in (policy, other):
        advance(each, free, tools, 8)
    assert same(policy, other)


def test_an_older_lead_shrinks_and_an_impossible_lead_is_set_aside(free, tools, tmp_path) -> None:
    policy = Policy.load(free, tmp_path / "models")
    for seed in (1, 2):
        advance(policy, free, tools, seed)
    checkpoint.save(policy, tmp_path, 1.0)
    lead = policy.optimiser.moments[0]["exp_avg"].clone()
    policy.version = Version(2, 8, bytes(32))
    checkpoint.restore_moments(policy, tmp_path)
    assert lead.any() and torch.equal(policy.optimiser.moments[0]["exp_avg"], lead / 4)
    policy.optimiser.moments[0]["exp_avg"].view(-1)[0] = 0.5
    checkpoint.save(policy, tmp_path / "copied", 2.0)
    restored, notes = checkpoint.restore_newest(policy, tmp_path / "copied")
    assert restored is None and "lead is impossible" in notes[0]


def test_the_lead_of_a_standby_shrinks_with_the_steps_that_it_misses(free, tools, tmp_path) -> None:
    policy, other = (Policy.load(free, tmp_path / "models") for _ in range(2))
    leader, standby = (Trainer(free, each, tmp_path / "kept") for each in (policy, other))
    made = [leader.handle(train_request(1, tools.make_step(policy, 2, 1), tmp_path)).report]
    leader.handle(protocol.Checkpoint(2))
    lead = policy.optimiser.moments[0]["exp_avg"].clone()
    made += [leader.handle(train_request(3, tools.make_step(policy, 2, seed), tmp_path)).report for seed in (2, 3, 4)]
    standby.handle(protocol.Follow(5, made[3].path, made[3].version))
    assert torch.equal(other.optimiser.moments[0]["exp_avg"], lead / 4)


def test_a_corrupt_checkpoint_is_renamed_and_the_previous_one_restored(policy, recipe, tools, tmp_path) -> None:
    advance(policy, recipe, tools, 1)
    checkpoint.save(policy, tmp_path, 1.0)
    first = policy.version
    advance(policy, recipe, tools, 2)
    data = checkpoint.save(policy, tmp_path, 2.0).with_suffix(".safetensors")
    content = bytearray(data.read_bytes())
    content[-1] ^= 1
    data.write_bytes(content)
    version, notes = checkpoint.restore_newest(policy, tmp_path)
    assert version == first == policy.version
    assert len(notes) == 1 and "corrupt" in notes[0]
    assert not data.exists()
    assert len(list(tmp_path.glob("*.corrupt-1*"))) == 2


def test_data_without_a_manifest_is_ignored(policy, recipe, tools, tmp_path) -> None:
    advance(policy, recipe, tools, 1)
    checkpoint.save(policy, tmp_path, 1.0)
    first = policy.version
    advance(policy, recipe, tools, 2)
    checkpoint.save(policy, tmp_path, 2.0).unlink()
    (tmp_path / ".half.safetensors.staged").write_bytes(b"half")
    assert checkpoint.restore_newest(policy, tmp_path) == (first, [])


def test_an_unreadable_manifest_is_renamed(policy, tmp_path) -> None:
    checkpoint.save(policy, tmp_path, 1.0).write_bytes(b"{")
    version, notes = checkpoint.restore_newest(policy, tmp_path)
    assert version is None and "corrupt" in notes[0]


def test_only_the_newest_checkpoints_are_kept(policy, recipe, tools, tmp_path) -> None:
    for seed in (1, 2, 3):
        advance(policy, recipe, tools, seed)
        checkpoint.save(policy, tmp_path, float(seed), keep=2)
    assert [path.name[:10] for path in sorted(tmp_path.glob("*.json"))] == ["0000000002", "0000000003"]
    assert len(list(tmp_path.glob("*.safetensors"))) == 2


def test_only_the_wanted_version_is_restored(policy, tmp_path) -> None:
    checkpoint.save(policy, tmp_path, 1.0)
    assert checkpoint.restore_newest(policy, tmp_path, Version(1, 5, bytes(32))) == (None, [])


def test_a_full_disk_keeps_the_previous_checkpoint_and_leaves_no_files(policy, recipe, tools, small_disk) -> None:
    disk = small_disk(32)
    folder = disk.path / "checkpoints"
    advance(policy, recipe, tools, 1)
    checkpoint.save(policy, folder, 1.0)
    first, names = policy.version, sorted(path.name for path in folder.iterdir())
    advance(policy, recipe, tools, 2)
    for leave_bytes in (0, 2**20):  # nothing fits; the beginning fits
        disk.fill(leave_bytes)
        with pytest.raises(StoreError, match="free some space"):
            checkpoint.save(policy, folder, 2.0)
        assert sorted(path.name for path in folder.iterdir()) == names
    assert checkpoint.restore_newest(policy, folder) == (first, [])
    disk.free()
    advance(policy, recipe, tools, 3)
    checkpoint.save(policy, folder, 3.0)
    assert checkpoint.restore_newest(policy, folder) == (policy.version, [])


def test_moments_are_restored_without_the_older_weights(policy, recipe, tools, tmp_path) -> None:
    advance(policy, recipe, tools, 1)
    checkpoint.save(policy, tmp_path, 1.0)
    first, old, saved = policy.version, policy.masters, copy.deepcopy(policy.optimiser.moments[0])
    advance(policy, recipe, tools, 2)
    checkpoint.save(policy, tmp_path, 2.0).write_bytes(b"{")
    advance(policy, recipe, tools, 3)
    weights, version = tmp_path / "version", policy.version
    policy.write_weights(weights)
    policy.follow(weights, version)
    masters = {name: master.clone() for name, master in policy.masters.items()}
    assert not policy.optimiser.moments
    found, notes = checkpoint.restore_moments(policy, tmp_path)
    assert found == first
    assert len(notes) == 1 and "corrupt" in notes[0]
    assert policy.version == version
    for name, master in policy.masters.items():
        assert torch.equal(master.bfloat16(), masters[name].bfloat16())
        assert ((master == old[name]) | (master == masters[name])).all()
    assert not all(torch.equal(masters[name], master) for name, master in policy.masters.items()), (
        "what rounding left out"
    )
    assert torch.equal(policy.optimiser.moments[0]["exp_avg_sq"], saved["exp_avg_sq"])
    assert torch.equal(policy.optimiser.moments[0]["exp_avg"], saved["exp_avg"])
    advance(policy, recipe, tools, 4)
    policy.version = Version(1, first.step + checkpoint.MAX_BEHIND + 1, bytes(32))
    assert checkpoint.restore_moments(policy, tmp_path) == (None, [])
