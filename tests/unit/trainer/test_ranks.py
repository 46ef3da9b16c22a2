"""A learner of two processes publishes what one alone does, and ends when one of its processes does."""

import asyncio
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from p2prl.models.state import state_hash
from p2prl.recipe.sections import LoraSection
from p2prl.runtime.children import Child, ChildDied
from p2prl.step_records import StepInput
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import cluster
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PATIENCE_S = 400.0  # two processes in step take long where others have the cores
PASS_TOKENS = 130  # one group of 8 answers, so that each process has a pass


def earning_step(tools, policy: Policy) -> StepInput:
    """Return two groups in which only the rarest answer earns something, so that there is a gradient."""
    for seed in itertools.count():
        step, groups = tools.make_step(policy, 2, seed), []
        for group in step.groups:
            given = Counter(answer.completion.token_ids for answer in group.trajectories)
            best = given.most_common()[-1][0]
            rewards = [float(answer.completion.token_ids == best) for answer in group.trajectories]
            pairs = zip(group.trajectories, rewards, strict=True)
            answers = tuple(msgspec.structs.replace(answer, reward=reward) for answer, reward in pairs)
            if min(rewards) < 1:
                groups.append(msgspec.structs.replace(group, trajectories=answers))
        if len(groups) == 2:
            return msgspec.structs.replace(step, groups=tuple(groups))
    raise AssertionError


def torchrun(number: int, port: int) -> dict[str, str]:
    """Return what torchrun tells the process `number` of two."""
    found = {"TORCHELASTIC_RUN_ID": "test", "WORLD_SIZE": "2", "RANK": str(number), "LOCAL_RANK": "0"}
    return found | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "OMP_NUM_THREADS": "1"}


def join(port: int) -> subprocess.Popen:
    """Start the second process as torchrun does, which is as `p2prl run`."""
    command = [sys.executable, "-m", "p2prl", "run", "addition"]
    return subprocess.Popen(command, env=os.environ | torchrun(1, port), start_new_session=True)


@pytest.mark.parametrize(("training", "num_steps"), [("lora", 3), ("full", 2)])
async def test_two_processes_publish_what_one_does(recipe, tools, tmp_path, training: str, num_steps: int) -> None:
    """The others of the second learner are its own, or as torchrun starts them on another machine."""
    changes = {"training": training, "lora": LoraSection(rank=4, alpha=8.0), "micro_batch_tokens": PASS_TOKENS}
    recipe = recipe.model_copy(
        update={
            "objective": recipe.objective.model_copy(update={"baseline": "min_variance"}),  # needs score norms
            "learner": recipe.learner.model_copy(update=changes),
        }
    )
    alone = Policy.load(recipe, tmp_path / "models")
    one = Trainer(recipe, alone, tmp_path / "checkpoints 1")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environ = torchrun(0, port) if training == "full" else {"OMP_NUM_THREADS": "1"}
    joined = join(port) if training == "full" else None
    two = Child("p2prl.trainer.process", (), protocol.Reply, environ=environ, patience_s=9.0)
    folders = [str(tmp_path / name) for name in ("models", "checkpoints 2")]
    replies: list[tuple[Any, Any]] = []
    setup = protocol.Setup(recipe.model_dump_json(by_alias=True), *folders, 1, num_ranks=2)

    async def ask(request: protocol.Request) -> protocol.Reply:
        """Ask both, and return the second one's reply."""
        reply = await two.request(lambda number: msgspec.structs.replace(request, id=number), timeout_s=PATIENCE_S)
        if isinstance(request, protocol.Train):  # Each trainer writes a snapshot of its own.
            request = train_request(0, request.step, tmp_path)
        replies.append((reply_to(one, request), reply))
        assert type(replies[-1][0]) is type(reply), replies[-1]
        return reply

    try:
        ready, base = await two.start(setup, timeout_s=PATIENCE_S), alone.version
        assert ready.version == base and two.pid is not None
        for number in range(num_steps):
            step = earning_step(tools, alone)
            await ask(train_request(0, step, tmp_path))
            expected, found = (reply.report for reply in replies[-1])
            assert state_hash(Path(found.path)) == found.version.hash != step.parent.hash
            assert found.version.hash == expected.version.hash
            assert found.metrics["grad_norm"] == pytest.approx(expected.metrics["grad_norm"], rel=1e-6)
            assert found.metrics["grad_norm"] > 1e-3 and found.log_ratios == expected.log_ratios
            if number == 1:  # the optimiser comes back whole from a checkpoint
                await ask(protocol.Checkpoint(0))
                await ask(protocol.Follow(0, found.path, msgspec.structs.replace(found.version, term=9)))
                followed = await ask(protocol.Follow(0, found.path, found.version))
                assert "optimiser taken from the checkpoint" in followed.notes[0].text

        (other,) = psutil.Process(joined.pid if joined else two.pid).children()
        os.kill(other.pid, signal.SIGKILL)
        with pytest.raises(ChildDied):
            await two.request(lambda number: train_request(number, step, tmp_path), timeout_s=PATIENCE_S)
        if joined:
            team = cluster.find(torchrun(0, port))
            assert team is not None
            await asyncio.to_thread(team.dismiss)
            assert joined.wait(PATIENCE_S) == 0
    finally:
        await two.stop()
        if joined and joined.poll() is None:
            os.killpg(joined.pid, signal.SIGKILL)
    assert not other.is_running() or other.status() == psutil.STATUS_ZOMBIE
