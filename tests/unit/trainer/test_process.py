"""The learner as its daemon sees it: requests in, replies out, whatever a batch holds."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import torch

from p2prl.errors import StoreError
from p2prl.models import state as state_files
from p2prl.models.state import state_hash
from p2prl.pipes import BlockingPipe
from p2prl.planning.trainer import PATIENCE, MicroBatchSize
from p2prl.records import Version
from p2prl.runtime.children import NOTICES
from p2prl.runtime.failure import FailureKind
from p2prl.step_records import StepInput
from p2prl.trainer import process as learner_process
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import PartialStepError
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request


def setup_of(recipe, tmp_path: Path, text: str = "") -> protocol.Setup:
    folders = [str(tmp_path / name) for name in ("models", "checkpoints")]
    return protocol.Setup(text or recipe.model_dump_json(by_alias=True), *folders, 1)


@pytest.mark.slow
def test_a_child_trains_writes_versions_follows_and_checkpoints(policy, recipe, tools, tmp_path) -> None:
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "p2prl.trainer.process", str(theirs.fileno())]
    process = subprocess.Popen(command, pass_fds=(theirs.fileno(),), stdin=subprocess.DEVNULL)
    theirs.close()
    ours.settimeout(150)
    pipe: BlockingPipe[protocol.Reply] = BlockingPipe(ours, protocol.Reply)

    def ask(request: protocol.Request):
        pipe.send(request)
        return pipe.receive()

    try:
        assert ask(setup_of(recipe, tmp_path)).version == policy.version
        trained = ask(train_request(1, tools.make_step(policy, 4, 1, on_policy_ess=0.0), tmp_path))
        assert isinstance(trained, protocol.Trained) and trained.id == 1
        first = trained.report
        path = Path(first.path)
        assert (first.version.term, first.version.step) == (1, 1)
        assert state_hash(path) == first.version.hash
        assert first.on_policy_ess > 0.999

        onward = msgspec.structs.replace(tools.make_step(policy, 4, 2, on_policy_ess=1.0), parent=first.version)
        trained = ask(train_request(7, onward, tmp_path))
        assert isinstance(trained, protocol.Trained)
        second = trained.report
        assert state_hash(Path(second.path)) == second.version.hash != first.version.hash

        refused = ask(train_request(2, tools.make_step(policy, 1, 2), tmp_path))
        assert isinstance(refused, protocol.Failed) and "follow" in refused.message
        assert ask(protocol.Checkpoint(3)).file.manifest.version == second.version
        elsewhere = Version(2, 1, second.version.hash)
        assert ask(protocol.Follow(4, second.path, elsewhere)) == protocol.Followed(4, elsewhere)
        assert "checkpoint" in ask(protocol.Follow(5, second.path, second.version)).notes[0].text
        assert isinstance(ask(protocol.Follow(6, str(tmp_path / "absent"), elsewhere)), protocol.Failed)
        pipe.send(protocol.Stop())
        assert process.wait(60) == 0
    finally:
        ours.close()  # it ends by itself
        process.wait(60)


@pytest.mark.parametrize(
    ("text", "options", "says"), [("{}", {}, "can't be read"), ("", {"cpa": 5.0}, "did you mean 'cap'")]
)
def test_a_recipe_that_no_step_could_be_made_with_fails_the_start(
    recipe, tmp_path, monkeypatch: pytest.MonkeyPatch, text: str, options: dict, says: str
) -> None:
    monkeypatch.setattr(os, "nice", lambda _: 0)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    objective = recipe.objective.model_copy(update={"name": "a3po", "options": options})
    ours, theirs = socket.socketpair()
    pipe: BlockingPipe[protocol.Reply] = BlockingPipe(ours, protocol.Reply)
    pipe.send(setup_of(recipe.model_copy(update={"objective": objective}), tmp_path, text))
    assert learner_process.main(theirs.detach()) == 1
    failed = pipe.receive()
    assert isinstance(failed, protocol.Failed) and says in failed.message


def test_it_keeps_to_the_passes_of_its_nodes_plan(recipe, tmp_path) -> None:
    learner, _ = learner_process.start(msgspec.structs.replace(setup_of(recipe, tmp_path), pass_tokens=100))
    assert learner.micro_batch_size.tokens == 100 < recipe.learner.micro_batch_tokens


# -- steps that fail -----------------------------------------------------------------------------------------------


@pytest.fixture
def learner(policy, recipe, tmp_path) -> Trainer:
    return Trainer(recipe, policy, tmp_path / "checkpoints")


def snapshot(policy: Policy) -> list[torch.Tensor]:
    """Copies of everything that a step changes."""
    moments = [value for state in policy.optimiser.moments.values() for value in state.values()]
    return [value.detach().clone() for value in (*policy.masters.values(), *policy.module.parameters(), *moments)]


def same(one: list[torch.Tensor], other: list[torch.Tensor]) -> bool:
    return len(one) == len(other) and all(map(torch.equal, one, other, strict=True))


def next_step(policy: Policy, tools, seed: int) -> StepInput:
    return msgspec.structs.replace(tools.make_step(policy, 4, seed), parent=policy.version)


def with_token(step: StepInput, number: int, token: int) -> StepInput:
    """The step with an impossible token in the answers of one group."""
    groups = list(step.groups)
    trajectories = list(groups[number].trajectories)
    old = trajectories[2].completion
    changed = msgspec.structs.replace(old, token_ids=(token, *old.token_ids[1:]))
    trajectories[2] = msgspec.structs.replace(trajectories[2], completion=changed)
    groups[number] = msgspec.structs.replace(groups[number], trajectories=tuple(trajectories))
    return msgspec.structs.replace(step, groups=tuple(groups))


def test_a_group_outside_the_vocabulary_is_named_and_stops_nothing(learner, policy, tools, tmp_path) -> None:
    assert isinstance(reply_to(learner, train_request(0, next_step(policy, tools, 1), tmp_path)), protocol.Trained)
    before, step = snapshot(policy), next_step(policy, tools, 2)
    for token in (policy.vocab_size, 2**30):
        reply = reply_to(learner, train_request(1, with_token(step, 3, token), tmp_path))
        assert isinstance(reply, protocol.UntrainableBatch) and reply.bad_groups == (step.group_ids[3],)
        assert step.group_ids[3].hex() in reply.message and step.group_ids[2].hex() not in reply.message
        assert same(snapshot(policy), before)
    prompt = msgspec.structs.replace(step.groups[0], prompt_ids=(2**30,))
    bad = msgspec.structs.replace(step, groups=(prompt, *step.groups[1:]))
    assert reply_to(learner, train_request(2, bad, tmp_path)).bad_groups == (step.group_ids[0],)
    fresh = msgspec.structs.replace(step, on_policy_ess=0.0, fresh=(prompt, step.groups[1]))
    assert isinstance(reply_to(learner, train_request(3, fresh, tmp_path)), protocol.Trained)


def fail_in_forward(policy: Policy, error: Exception) -> None:
    def broken(*_: object) -> None:
        handle.remove()
        raise error

    handle = policy.module.register_forward_hook(broken)


def fail_on_disk(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    usual = state_files._write

    def broken(*args: object) -> bytes:
        usual(*args)
        monkeypatch.setattr(state_files, "_write", usual)
        raise error

    monkeypatch.setattr(state_files, "_write", broken)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "says"),
    [
        (IndexError("index out of range"), "IndexError: index out"),
        (RuntimeError("shapes don't fit"), "RuntimeError: shapes"),
    ],
)
@pytest.mark.parametrize("has_moments", [False, True])
def test_a_gradient_that_fails_leaves_no_trace(
    learner, policy, recipe, tools, tmp_path, error: Exception, says: str, has_moments: bool
) -> None:
    """Weights, moments and rate stay bit for bit, and the next step gives what it gives without the failure."""
    other = Policy.load(recipe, tmp_path / "models")
    twin = Trainer(recipe, other, tmp_path / "checkpoints")

    def train_both(seed: int) -> None:
        step = next_step(policy, tools, seed)
        mine, theirs = (reply_to(each, train_request(0, step, tmp_path)) for each in (learner, twin))
        assert isinstance(mine, protocol.Trained) and mine.report.version == theirs.report.version

    if has_moments:
        train_both(1)
    step, before, files = next_step(policy, tools, 2), snapshot(policy), set(tmp_path.rglob("*"))
    fail_in_forward(policy, error)
    request = train_request(5, step, tmp_path)
    reply = reply_to(learner, request)
    assert isinstance(reply, protocol.UntrainableBatch) and reply.id == 5 and says in reply.message
    assert same(snapshot(policy), before) and policy.version == step.parent
    assert all(value.grad is None for value in policy.module.parameters())
    assert [str(path) for path in tmp_path.rglob("*") if path.is_file() and path not in files] == [request.snapshot]
    train_both(3)


def test_a_failure_within_the_optimiser_ends_the_process(learner, policy, tools, tmp_path) -> None:
    policy.optimiser.step = Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory"))
    with pytest.raises(PartialStepError, match="out of memory"):
        reply_to(learner, train_request(5, next_step(policy, tools, 1), tmp_path))


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (StoreError("the disk is full"), "StoreError: the disk is full"),
        (OSError(28, "No space left"), "free some disk space"),
        (ValueError("odd"), "can't be written"),
    ],
)
def test_a_step_that_cannot_be_written_blames_no_group_and_is_taken_back(
    learner, policy, tools, tmp_path, monkeypatch, error, says
):
    parent = reply_to(learner, train_request(1, next_step(policy, tools, 1), tmp_path)).report
    step, files = next_step(policy, tools, 2), set(tmp_path.rglob("*"))
    fail_on_disk(monkeypatch, error)
    request = train_request(5, step, tmp_path)
    reply = reply_to(learner, request)
    assert isinstance(reply, protocol.Failed) and says in reply.message
    assert [str(path) for path in tmp_path.rglob("*") if path.is_file() and path not in files] == [request.snapshot]
    learner.handle(protocol.Follow(6, parent.path, parent.version))
    assert policy.write_weights(tmp_path / "again") == parent.version.hash
    assert isinstance(reply_to(learner, train_request(7, step, tmp_path)), protocol.Trained)


def test_passes_that_need_too_much_memory_are_halved_and_that_is_remembered(
    learner, policy, recipe, tools, tmp_path
) -> None:
    sizes, before = [], learner.micro_batch_size.tokens

    def limited(_: object, args: object, named: dict[str, torch.Tensor]) -> None:
        sizes.append(named["input_ids"].numel())
        if sizes[-1] > 100:
            raise RuntimeError("DefaultCPUAllocator: can't allocate memory")

    step, other = (tools.make_step(policy, 16, seed) for seed in (2, 3))
    policy.module.register_forward_pre_hook(limited, with_kwargs=True)
    assert isinstance(reply_to(learner, train_request(1, step, tmp_path)), protocol.Trained)
    assert sizes[0] > 100 >= max(sizes[-2:])
    again = Trainer(recipe, policy, learner._checkpoints)
    assert again.micro_batch_size.tokens == learner.micro_batch_size.tokens < before
    sizes.clear()
    other = msgspec.structs.replace(other, parent=policy.version)
    assert isinstance(reply_to(again, train_request(2, other, tmp_path)), protocol.Trained)
    assert max(sizes) <= 100


def test_a_broken_gpu_ends_the_process(learner, policy, tools, tmp_path) -> None:
    """Else every batch would be given up, one after the other."""
    request = train_request(1, next_step(policy, tools, 1), tmp_path)
    fail_in_forward(policy, torch.AcceleratorError("device-side assert"))
    with pytest.raises(torch.AcceleratorError):
        reply_to(learner, request)


@pytest.mark.parametrize(
    "error",
    [
        torch.AcceleratorError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`"),
        RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR"),
    ],
    ids=["driver", "cuBLAS", "cuDNN"],
)
def test_a_full_card_blames_no_batch_and_the_next_process_has_a_smaller_micro_batch(
    learner, policy, recipe, tools, tmp_path, error
):
    before = learner.micro_batch_size.tokens
    request = train_request(1, next_step(policy, tools, 1), tmp_path)
    fail_in_forward(policy, error)
    with pytest.raises(type(error)):
        reply_to(learner, request)
    assert Trainer(recipe, policy, learner._checkpoints).micro_batch_size.tokens == before // 2


def test_an_error_that_merely_names_cuda_keeps_the_process_and_the_micro_batch(learner, policy, tools, tmp_path):
    before = learner.micro_batch_size.tokens
    request = train_request(1, next_step(policy, tools, 1), tmp_path)
    fail_in_forward(policy, RuntimeError("Expected all tensors to be on the same device, but found cuda:0 and cpu"))
    assert isinstance(reply_to(learner, request), protocol.UntrainableBatch)
    assert learner.micro_batch_size.tokens == before


def test_many_clipped_fresh_answers_are_reported_from_time_to_time(policy, recipe, tools, tmp_path) -> None:
    objective = recipe.objective.model_copy(update={"clip": 1e-3})
    learner = Trainer(recipe.model_copy(update={"objective": objective}), policy, tmp_path)
    said = []
    for number in range(2):
        reply = learner.handle(train_request(number, next_step(policy, tools, number), tmp_path))
        assert isinstance(reply, protocol.Trained) and reply.report.metrics["clip_fraction_fresh"] > 0.25
        said.append([note.text for note in reply.notes if "fresh completions were clipped" in note.text])
    assert len(said[0]) == 1 and said[1] == []


def test_a_step_that_fits_at_no_size_leaves_the_micro_batch_as_it_was(learner, policy, recipe, tools, tmp_path) -> None:
    before = learner.micro_batch_size.tokens
    step = tools.make_step(policy, 4, 2)
    policy.module.register_forward_pre_hook(Mock(side_effect=MemoryError))
    assert reply_to(learner, train_request(1, step, tmp_path)).kind is FailureKind.OUT_OF_MEMORY
    assert Trainer(recipe, policy, learner._checkpoints).micro_batch_size.tokens == before


@pytest.mark.slow
def test_a_reduced_micro_batch_grows_again(learner, policy, tools, tmp_path) -> None:
    before = learner.micro_batch_size.tokens
    learner.micro_batch_size.halve()
    request = protocol.Compute(1, tools.make_step(policy, 2, 2), str(tmp_path / "part"))
    for _ in range(16):
        learner.handle(request)
    assert learner.micro_batch_size.tokens == before


def test_a_micro_batch_that_is_too_large_is_tried_ever_more_rarely(tmp_path) -> None:
    size = MicroBatchSize(tmp_path, "cpu", 1024)
    failures = []
    for number in range(200):
        if size.tokens > 512:  # the system kills the process, and another one starts
            failures.append(number)
            size = MicroBatchSize(tmp_path, "cpu", 1024)
            size.halve()
        size.worked()
    assert failures == [0, 16, 48, 112]


def test_a_long_step_sends_a_heartbeat_for_its_micro_batches(policy, recipe, tools, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(learner_process, "HEARTBEAT_S", 0.0, raising=False)
    requests = iter([train_request(1, tools.make_step(policy, 16, 2), tmp_path), protocol.Stop()])
    sent = []
    setup = msgspec.structs.replace(setup_of(recipe, tmp_path), pass_tokens=32, num_ranks=1)
    with open(os.devnull) as readable:
        pipe = SimpleNamespace(receive=lambda: next(requests), send=sent.append, fileno=readable.fileno)
        learner_process.serve(pipe, setup, None)
    assert isinstance(sent[-1], protocol.Trained)
    assert sum(type(each).__name__ in NOTICES for each in sent) >= 4


def test_shortages_that_are_over_do_not_prolong_the_next(tmp_path) -> None:
    size = MicroBatchSize(tmp_path, "cuda", 4096)
    for _ in range(3):
        size.halve()
        for _ in range(PATIENCE):
            size.worked()
        assert size.tokens == 4096
        for _ in range(4 * PATIENCE):
            size.worked()
