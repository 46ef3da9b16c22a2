"""Children that are forked from a process that has torch: they serve, end and tell as those that start by themselves."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.processes import words_of
from p2prl.environments.messages import Reply
from p2prl.models.chat.char_tokenizer import END_ID, PAD_ID
from p2prl.node.startup.base_model import prepare_model
from p2prl.rollout.engine_client import engine_child
from p2prl.rollout.messages import Setup
from p2prl.runtime import fork_server as room
from p2prl.runtime.children import KILLED, Child, ChildDied
from p2prl.runtime.fork_server import Forked, ForkServer
from p2prl.runtime.paths import Home
from tests import families

SETUP = Setup("builtin:addition", "", (END_ID,), PAD_ID)


async def test_an_engine_starts_serves_and_ends(tmp_path: Path) -> None:
    with (tmp_path / "log").open("ab", buffering=0) as log:
        first, second = engine_child(1, log), engine_child(1, log)
        ready, _ = await asyncio.gather(first.start(SETUP), second.start(SETUP))
        assert ready.vocab_size == 17
        assert isinstance(first._process, Forked) and isinstance(second._process, Forked)
        engine = psutil.Process(first.pid)
        words = words_of(engine)
        assert "p2prl.rollout.engine_process" in words and words[-2:] == ["of", str(os.getpid())]
        await first.stop()
        assert not engine.is_running() and second.alive, "each has a pipe of its own"
        told: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        second.on_death = told.set_result
        os.kill(second.pid or 0, signal.SIGKILL)
        assert KILLED in await asyncio.wait_for(told, 60)


async def test_a_child_starts_by_itself_where_the_warm_start_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(room.SOCKET, str(tmp_path / "gone"))
    monkeypatch.setattr(room, "MODULES", {"p2prl.no_such_module"})
    with pytest.raises(ChildDied, match="exit code 1"):
        await Child("p2prl.no_such_module", (), Reply, environ={}).start(None)


async def test_a_module_replies_on_stdout_and_shows_its_progress_in_a_pipe(tmp_path: Path) -> None:
    source = f"folder:{families.write(families.FAMILIES['llama'], tmp_path / 'model')}"
    reading, writing = os.pipe()
    with open(reading, "rb") as progress:
        model = await prepare_model(source, Home.locate(tmp_path / "home"), writing)
        os.close(writing)
        assert model.weights.is_file() and progress.read()


def test_it_ends_with_its_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(room.SOCKET)
    other = ForkServer()
    folder, process = Path(os.environ[room.SOCKET]).parent, other._process
    assert folder.stat().st_mode & 0o777 == 0o700, "nobody else may order processes"
    other.close()
    assert process.returncode is not None and not folder.exists() and room.SOCKET not in os.environ


def test_a_title_that_is_shorter_than_the_arguments_is_read_as_words() -> None:
    """The trainer's title is that short when its daemon's pid has three digits."""
    program = "import setproctitle; setproctitle.setproctitle('trainer of 432'); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        words = words_of(psutil.Process(child.pid))
        child.communicate(b"\n")
    assert words == ["trainer", "of", "432"]
