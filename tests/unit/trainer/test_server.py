"""The real trainer and the simulations' scripted one answer the same requests alike."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from p2prl.learner.committee.leader import unit_of
from p2prl.models.state import state_hash
from p2prl.runtime.failure import FailureKind
from p2prl.step_records import PartFile
from p2prl.trainer import protocol
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import Gpu, LearnerScript
from tests.snapshots import train_request


@pytest.fixture(params=["real", "scripted"])
def trainer(request, recipe, policy, tmp_path):
    if request.param == "real":
        return Trainer(recipe, policy, tmp_path / "checkpoints")
    setup = protocol.Setup(recipe.model_dump_json(by_alias=True), "", str(tmp_path / "checkpoints"), 1)
    return LearnerScript(setup, Pace(), policy.version, Gpu())


@pytest.fixture
def step(policy, tools):
    return tools.make_step(policy, 2, 1, group_size=2)


def computed(trainer, unit, folder):
    """Return the work unit with the file of its partial gradient."""
    assert reply_to(trainer, protocol.Compute(1, unit, str(folder / "part"))) == protocol.Computed(1)
    return replace(unit, parts=(PartFile(str(folder / "part"), len(unit.groups)),))


def requests_on(step, folder):
    path = str(folder / "part")
    return (
        protocol.Audit(1, step),
        protocol.Check(2, step, path),
        protocol.Compute(3, step, path),
        protocol.Add(4, step, is_first=True),
        train_request(5, step, folder),
    )


def test_a_step_leaves_a_snapshot_that_can_be_followed(trainer, step, tmp_path):
    report = reply_to(trainer, train_request(1, step, tmp_path)).report
    assert trainer.version == report.version and state_hash(Path(report.path)) == report.version.hash
    other = replace(report.version, term=9)
    assert isinstance(reply_to(trainer, protocol.Follow(2, str(tmp_path / "missing"), other)), protocol.Failed)
    assert reply_to(trainer, protocol.Follow(3, report.path, other)) == protocol.Followed(3, other)
    assert reply_to(trainer, protocol.Checkpoint(4)).file.manifest.version == other


def test_every_request_under_a_wrong_parent_fails(trainer, step, tmp_path):
    for request in requests_on(replace(step, parent=replace(step.parent, step=7)), tmp_path):
        reply = reply_to(trainer, request)
        assert isinstance(reply, protocol.Failed) and reply.id == request.id and "parent" in reply.message
    assert trainer.version == step.parent


def test_every_request_names_a_group_outside_the_vocabulary(trainer, step, policy, tmp_path):
    groups = (step.groups[0], replace(step.groups[1], prompt_ids=(policy.vocab_size,)))
    for request in requests_on(replace(step, groups=groups), tmp_path):
        assert reply_to(trainer, request).bad_groups == step.group_ids[1:]


def test_the_sum_ends_with_the_turn_an_audit_or_its_step(trainer, step, tmp_path):
    for between, expected in (
        (protocol.EndTurn(2), protocol.Failed),
        (protocol.Audit(2, step), protocol.Failed),
        (protocol.Checkpoint(2), protocol.Trained),
    ):
        trainer.handle(protocol.Add(1, step, is_first=True))
        trainer.handle(between)
        assert isinstance(reply_to(trainer, train_request(3, step, tmp_path, is_summed=True)), expected)
    again = train_request(4, replace(step, parent=trainer.version), tmp_path, is_summed=True)
    assert isinstance(reply_to(trainer, again), protocol.Failed)


def test_a_gradient_over_the_norm_limit_or_of_other_groups_stays_out_of_the_sum(trainer, step, tmp_path):
    own = unit_of(step, step.group_ids[:1])
    theirs = computed(trainer, unit_of(step, step.group_ids[1:]), tmp_path)
    mislabelled = replace(own, parts=theirs.parts)
    summed = train_request(9, step, tmp_path, is_summed=True)
    norm = trainer.handle(protocol.Add(1, theirs, is_first=True)).norm
    trainer.handle(protocol.Add(2, own, is_first=True))
    for request in (protocol.Add(3, mislabelled, is_first=False), protocol.Check(4, own, theirs.parts[0].path)):
        assert isinstance(reply_to(trainer, request), protocol.BadPartials)
    assert trainer.handle(protocol.Add(5, theirs, is_first=False, max_norm=norm - 1)).norm == norm
    assert isinstance(reply_to(trainer, summed), protocol.Failed)
    trainer.handle(protocol.Add(6, theirs, is_first=False, max_norm=norm))
    assert len(reply_to(trainer, summed).report.log_ratios) == len(step.groups)


def test_only_an_unexplained_error_counts_against_the_batch(trainer, step, tmp_path):
    trainer._train = Mock(side_effect=[MemoryError(), OSError(errno.EIO, "I/O error"), IndexError()])
    memory, disk, unexplained = (reply_to(trainer, train_request(1, step, tmp_path)) for _ in range(3))
    assert (memory.kind, disk.kind) == (FailureKind.OUT_OF_MEMORY, FailureKind.OTHER)
    assert isinstance(unexplained, protocol.UntrainableBatch) and not unexplained.bad_groups
