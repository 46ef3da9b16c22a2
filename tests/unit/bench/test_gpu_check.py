"""The check for GPUs, on the CPU with a tiny model: engine and learner take turns, and no answer is lost.

Both run in threads here, since loading torch twice would take longer than everything else.
"""

import asyncio
import os
import threading
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2prl import warm_start
from p2prl.learner import learner_process
from p2prl.learner import messages as learning
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.rollout import engine_process, messages
from tests.bench import gpu_check
from tests.bench.gpu_check import Shape

TINY = Shape("tiny", 64, 2, 128, 4, 2, 16, 300)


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
            learner_process.serve(pipe, msgspec.structs.replace(setup, num_ranks=1), None)
        except PipeClosed:
            pipe.detach().close()

    async def wait(self) -> int:
        await asyncio.to_thread(self._thread.join)
        return 0


async def test_a_turn_of_one_gpu_for_both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def spawn(*command: str, pass_fds: tuple[int], **options: Any) -> Thread:
        return Thread(command[3], os.dup(pass_fds[0]))

    monkeypatch.setattr(asyncio, "create_subprocess_exec", spawn)
    monkeypatch.delenv(warm_start.SOCKET, raising=False)
    monkeypatch.setattr(gpu_check, "installed", lambda: {"transformers"})
    monkeypatch.setattr(gpu_check, "GROUPS", 2)
    monkeypatch.setattr(gpu_check, "GROUP_SIZE", 4)
    found = await gpu_check.check((TINY,), time.monotonic() + 600, 12, tmp_path)
    assert [each["training"] for each in found] == ["full", "lora", gpu_check.SMALL]
    for each in found:
        assert "error" not in each, each
        assert each["answers_after_the_turn"] == 8
        assert each["learned_tokens_s"] > 0 and 0.5 < each["ess_ratio"] <= 1.001
    assert found[0]["learner_planned"] != found[1]["learner_planned"]
    assert gpu_check.table(found).count("| tiny | transformers |") == 3
