"""The check for GPUs, on the CPU with a tiny model: engine and learner take turns, and no answer is lost.

Both run in threads here, since loading torch twice would take longer than everything else.
"""

import asyncio
import json
import os
import threading
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.gpu import gpu_check, gpu_turn
from benchmarks.gpu.gpu_turn import CHECKPOINTS, CROWDED, OPTIONS, SEVERAL, SMALL, SPLIT, UPLOADS, Case
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.rollout import engine_process, messages
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.runtime import fork_server
from p2prl.trainer import process
from p2prl.trainer import protocol as learning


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
    monkeypatch.setattr(gpu_check, "installed", lambda: {"transformers"})
    monkeypatch.setattr(gpu_check, "gpus", dict)
    for name, value in (("GROUPS", 2), ("GROUP_SIZE", 4), ("PROMPT_TOKENS", 8)):
        monkeypatch.setattr(gpu_turn, name, value)


@pytest.mark.slow
def test_a_turn_of_one_gpu_for_both(in_threads: None, tmp_path: Path) -> None:
    code = gpu_check.main(["--tiny", "--minutes", "60", "--out", str(tmp_path)])
    found = json.loads((tmp_path / "gpu-check.json").read_text())["found"]
    assumptions = json.loads((tmp_path / "gpu-check.json").read_text())["machine"]["assumptions"]
    assert code == 0 and list(assumptions.values()) == ["holds"] * 7, (found, assumptions)
    assert [each["special"] for each in found] == ["", "", SMALL, CROWDED, OPTIONS, UPLOADS, CHECKPOINTS]
    for each in found:
        assert each["learned_tokens_s"] > 0 and 0.5 < each["ess_ratio"] <= 1.001
    assert found[0]["learner_planned"] != found[1]["learner_planned"]
    assert "in int8" in found[2]["engine_plan"]
    assert (tmp_path / "gpu-check.md").read_text().count("| tiny | transformers |") == 7


async def test_an_engine_that_wakes_with_other_weights_is_found(
    in_threads: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = ModuleWeights.load

    @torch.no_grad()
    def load_badly(self: ModuleWeights, weights: Path, step: int) -> None:
        load(self, weights, step)
        self.module.model.norm.weight.mul_(8 if step else 1)

    monkeypatch.setattr(ModuleWeights, "load", load_badly)
    monkeypatch.setattr(gpu_turn.Turn, "_draw", begun_after_the_turn(gpu_turn.Turn._draw))
    assert await gpu_check.report([(gpu_check.TINY, Case("transformers", "full"))], 60, 12, tmp_path) == 1
    assert "engine and learner have different weights" in (tmp_path / "gpu-check.md").read_text()


def begun_after_the_turn(draw: Any) -> Any:
    """Answers of so tiny a model may be complete before the engine sleeps."""

    async def later(turn: gpu_turn.Turn, version: Any, seed: int) -> Any:
        return messages.Outdated(0, version) if seed and not version.step else await draw(turn, version, seed)

    return later


def test_what_there_was_no_time_for_is_listed(tmp_path: Path) -> None:
    wanted = gpu_check.trials(gpu_check.QWEN3, {"transformers", "vllm"}, 2)
    assert {case.special for _, case in wanted} == {"", SMALL, CROWDED, OPTIONS, UPLOADS, CHECKPOINTS, SEVERAL, SPLIT}
    assert (gpu_check.QWEN3[-1], ("vllm", "full", SEVERAL)) in wanted
    assert asyncio.run(gpu_check.report(wanted, -1, 12, tmp_path)) == 0
    assert (tmp_path / "gpu-check.md").read_text().count("no time was left") == len(wanted)
