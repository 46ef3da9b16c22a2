"""Engine and trainer take turns, and no completion is lost.

On a CPU both run in threads, since loading torch twice would take longer than everything else.
"""

import asyncio
import os
import sys
import threading
from importlib.util import find_spec
from typing import Any

import pytest
import torch

from benchmarks.gpu.workload import TINY
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.rollout import engine_process, messages
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.runtime import fork_server
from p2prl.trainer import process
from p2prl.trainer import protocol as learning
from tests.gpu.turn import CHECKPOINTS, CROWDED, OPTIONS, SEVERAL, SMALL, SPLIT, Case, Turn

pytestmark = pytest.mark.slow
PLAIN = [
    Case("transformers", "full"),
    *(Case("transformers", "lora", special) for special in ("", SMALL, OPTIONS, CHECKPOINTS)),
]
WITH_VLLM = [
    *(Case("vllm", "full", special) for special in (CROWDED, SEVERAL)),
    *(Case("vllm", "lora", special) for special in ("", OPTIONS, SPLIT)),
]


class Thread:
    """Stands in for a process of `children.Child`."""

    pid = 2**30  # of no process
    returncode = None

    def __init__(self, module: str, fd: int) -> None:
        work = self._generate if module.endswith("engine_process") else self._learn
        self._thread = threading.Thread(target=work, args=(fd,), daemon=True)
        self._thread.start()

    def _generate(self, fd: int) -> None:
        pipe = BlockingPipe[messages.Request].inherited(fd, messages.Request)
        try:
            ready, serve = engine_process.start(pipe)
            pipe.send(ready)
            serve()
        except PipeClosed:
            pipe.detach().close()

    def _learn(self, fd: int) -> None:
        pipe = BlockingPipe[learning.Request].inherited(fd, learning.Request)
        try:
            setup = pipe.receive()
            assert isinstance(setup, learning.Setup)
            process.serve(pipe, setup, None)
        except PipeClosed:
            pipe.detach().close()

    async def wait(self) -> int:
        await asyncio.to_thread(self._thread.join)
        return 0


@pytest.fixture
def in_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def spawn(*command: str, pass_fds: tuple[int], **options: Any) -> Thread:
        return Thread(command[3], os.dup(pass_fds[0]))

    monkeypatch.setattr(asyncio, "create_subprocess_exec", spawn)
    monkeypatch.delenv(fork_server.SOCKET, raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 1)


def named(case):
    return "-".join(filter(None, case))


async def take_turns(case, folder, work=TINY):
    await Turn(case, work, work.model(folder), folder, sys.__stderr__.buffer).run()


@pytest.mark.parametrize("case", PLAIN, ids=named)
async def test_turns_in_threads(in_threads, tmp_path, case):
    await take_turns(case, tmp_path)


@pytest.mark.gpu
@pytest.mark.parametrize("case", PLAIN + WITH_VLLM, ids=named)
async def test_turns_on_a_card(tmp_path, case):
    if case.special in (SEVERAL, SPLIT) and torch.cuda.device_count() < 2:
        pytest.skip("this machine has one GPU")
    if not find_spec(package := "bitsandbytes" if case.special == SMALL else case.engine):
        pytest.skip(f"{package} is not installed")
    await take_turns(case, tmp_path, TINY._replace(num_groups=8, max_tokens=200, head_dim=64))


async def test_an_engine_that_wakes_with_other_weights_is_found(in_threads, tmp_path, monkeypatch):
    load = ModuleWeights.load
    sample = Turn._sample

    @torch.no_grad()
    def load_badly(self, weights, step):
        load(self, weights, step)
        self.module.model.norm.weight.mul_(8 if step else 1)

    async def begun_after_the_turn(turn, version, seed):
        """Completions of so tiny a model may be complete before the engine sleeps."""
        return messages.Outdated(0, version) if seed and not version.step else await sample(turn, version, seed)

    monkeypatch.setattr(ModuleWeights, "load", load_badly)
    monkeypatch.setattr(Turn, "_sample", begun_after_the_turn)
    with pytest.raises(AssertionError, match="different weights"):
        await take_turns(Case("transformers", "full"), tmp_path)
