"""Children of the daemon: each end has a reason, and every caller hears it."""

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys

import psutil
import pytest

from p2prl.environments.messages import Reply
from p2prl.pipes import AsyncPipe
from p2prl.rollout import messages
from p2prl.runtime.children import KILLED, Child, ChildDied, describe_exit, open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.progress import hangs
from tests import factories


@pytest.mark.parametrize(
    ("code", "says"),
    [
        (0, "exit code 0"),
        (1, "exit code 1; its last output is in /home/x/children.log"),
        (-signal.SIGKILL, "ran out of memory"),
        (-signal.SIGSEGV, "SIGSEGV"),
        (None, "did not end by itself"),
    ],
)
def test_an_end_has_a_reason(code: int | None, says: str) -> None:
    assert says in describe_exit(code, "/home/x/children.log")


async def test_a_child_that_dies_at_its_start_says_where_its_log_is(tmp_path) -> None:
    home = Home.locate(tmp_path)
    home.create()
    file = home.state / "logs/children.log"
    with open_log(home) as log:
        child = Child("p2prl.no_such_module", (), Reply, environ={}, stderr=log)
        with pytest.raises(ChildDied) as told:
            await child.start(None)
    assert not child.alive
    assert str(told.value).startswith("the no such module ended")
    assert str(told.value).endswith(f"(exit code 1; its last output is in {file})")
    assert "no_such_module" in file.read_text() and file.stat().st_mode & 0o777 == 0o600


async def test_a_death_between_two_requests_is_reported(tmp_path) -> None:
    args = ("builtin:addition", str(tmp_path), '{"members": [{"name": "addition"}]}')
    child = Child("p2prl.environments.process", args, Reply, environ={"PYTHONHASHSEED": "0"})
    told: asyncio.Queue[str] = asyncio.Queue()
    child.on_death = told.put_nowait
    await child.start(None)
    assert child.pid is not None
    os.kill(child.pid, signal.SIGKILL)
    why = await asyncio.wait_for(told.get(), 20)
    assert why.startswith("the environment process ended (killed: another program")
    assert not child.alive
    await child.start(None)
    await child.stop()  # as we asked for it: not told
    assert told.empty()


def load(number: int) -> messages.Load:
    return messages.Load(number, "", factories.BASE)


class Scripted:
    """The daemon's end of a pipe whose other end the test holds."""

    def __init__(self) -> None:
        self.child = Child("engine", (), messages.Reply, environ={})
        self.theirs: AsyncPipe | None = None

    async def open(self) -> AsyncPipe:
        ours, theirs = socket.socketpair()
        self.child._pipe = await AsyncPipe.open(ours, messages.Reply)
        self.child._process = await asyncio.create_subprocess_exec("sleep", "60", start_new_session=True)
        self.child._reader = asyncio.create_task(self.child._read())
        self.theirs = await AsyncPipe.open(theirs, messages.Request)
        return self.theirs


async def test_signs_of_life_put_off_the_deadline_and_silence_ends_it() -> None:
    scripted = Scripted()
    theirs, child = await scripted.open(), scripted.child
    child._patience_s = 0.01
    heard: list[object] = []
    child.on_notice = heard.append
    asking = asyncio.create_task(child.request(load, timeout_s=1.0))
    await theirs.receive()
    for _ in range(12):
        await asyncio.sleep(0.1)
        await theirs.send(messages.Beat())
    assert not asking.done()  # past the deadline, but alive
    with pytest.raises(ChildDied, match="did not answer within 1 s") as told:
        await asking
    assert len(heard) == 12 and not child.alive
    assert not told.value.killed and KILLED not in str(told.value), "the machine had no part in it"
    theirs.close()


async def test_a_child_that_gets_little_of_a_busy_machine_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A newcomer's engine was killed after 45 s of silence, and the next one began anew."""
    scripted = Scripted()
    theirs, child = await scripted.open(), scripted.child
    now = asyncio.get_running_loop().time
    monkeypatch.setattr(child, "_cpu_s", lambda: 0.05 * now())
    asking = asyncio.create_task(child.request(load, timeout_s=1.0))
    await theirs.receive()
    await asyncio.sleep(1.5)
    assert not asking.done()
    monkeypatch.setattr(child, "_cpu_s", lambda: now())  # so much work without a word: it is stuck
    with pytest.raises(ChildDied, match="did not answer"):
        await asyncio.wait_for(asking, 20)
    theirs.close()


@pytest.mark.parametrize(
    ("silent_s", "cpu_s", "is_stuck"),
    [(44, 44, False), (46, 46, True), (46, 0, True), (46, 3, False), (400, 40, False), (451, 40, True)],
)
def test_a_child_is_stuck(silent_s: float, cpu_s: float, is_stuck: bool) -> None:
    assert hangs(silent_s, cpu_s, 45) is is_stuck


async def test_every_request_to_a_killed_child_says_that_it_was_killed() -> None:
    scripted = Scripted()
    theirs, child = await scripted.open(), scripted.child
    child._patience_s = 20.0
    assert child.pid is not None and child._process is not None
    pid, process = child.pid, child._process
    waiting = asyncio.create_task(child.request(load, timeout_s=20))
    await theirs.receive()
    theirs.close()
    while child.alive:  # noqa: ASYNC110
        await asyncio.sleep(0)  # until the end of its pipe is seen
    late = asyncio.create_task(child.request(load, timeout_s=20))
    await asyncio.sleep(0)
    os.kill(pid, signal.SIGKILL)
    await process.wait()
    later = asyncio.create_task(child.request(load, timeout_s=20))
    for asked in (waiting, late, later):
        with pytest.raises(ChildDied) as told:
            await asyncio.wait_for(asked, 20)
        assert told.value.killed and told.value.module == "engine" and KILLED in str(told.value)
    await child.stop()


async def test_a_missed_deadline_leaves_no_unread_exception() -> None:
    heard: list[dict] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: heard.append(context))
    scripted = Scripted()
    theirs, child = await scripted.open(), scripted.child
    child._patience_s = 0.01
    said = ""
    try:
        await child.request(load, timeout_s=0.01)
    except ChildDied as error:
        said = str(error)
    gc.collect()
    assert "did not answer" in said and heard == []
    theirs.close()


async def test_a_child_never_started_is_not_running() -> None:
    with pytest.raises(ChildDied, match="engine is not running$") as told:
        await Scripted().child.request(load, timeout_s=20)
    assert not told.value.killed


async def test_a_hung_child_ends_also_when_the_request_is_cancelled() -> None:
    scripted = Scripted()
    theirs, child = await scripted.open(), scripted.child
    child._patience_s, process = 0.05, child._process
    assert process is not None
    asking = asyncio.create_task(child.request(load, timeout_s=0.01))
    while child.alive:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    asking.cancel()
    assert await asyncio.wait_for(process.wait(), 20) == -signal.SIGKILL
    theirs.close()


async def test_a_start_that_is_cancelled_leaves_no_child() -> None:
    child = Child("p2prl.rollout.engine_process", (), messages.Reply, environ={})  # silent until a Setup
    starting = asyncio.create_task(child.start(None))
    for _ in range(1000):
        if child.pid is not None:
            break
        await asyncio.sleep(0.01)  # a process has no event
    process = psutil.Process(child.pid)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert not child.alive and not process.is_running()


@pytest.mark.needs("root")  # others may change only ten autogroups a second, all together
@pytest.mark.skipif(not os.path.exists("/proc/self/autogroup"), reason="this system has no autogroups")
@pytest.mark.parametrize("leads_session", [True, False])
def test_a_child_lowers_the_priority_of_no_session_but_its_own(leads_session):
    code = "from p2prl.runtime.children import *; set_session_niceness(7); print(open('/proc/self/autogroup').read())"
    shown = subprocess.check_output([sys.executable, "-c", code], start_new_session=leads_session, text=True)
    assert ("nice 7" in shown) == leads_session


NEVER_READS = """
import runpy, sys, threading
from p2prl import pipes
pipes.ORPHAN_S = 0.1
def work(pipe):
    print("busy", flush=True)
    threading.Event().wait()
pipes.BlockingPipe.receive = work
runpy.run_module(sys.argv[2], run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize("module", ["p2prl.rollout.engine_process", "p2prl.trainer.process"])
def test_a_busy_child_ends_when_its_daemon_is_gone(module):
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-c", NEVER_READS, str(theirs.fileno()), module]
    with ours, theirs, subprocess.Popen(command, pass_fds=[theirs.fileno()], stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout.readline() == b"busy\n"
            ours.close()
            assert child.wait(60) == 1
        finally:
            child.kill()


@pytest.mark.parametrize(("has_compiler", "value"), [(False, "1"), (True, "None")])
async def test_torch_compiles_no_kernels_without_a_compiler(tmp_path, monkeypatch, has_compiler, value) -> None:
    monkeypatch.setattr("p2prl.runtime.children.has_compiler", lambda: has_compiler)
    (tmp_path / "shows.py").write_text("import os, sys\nsys.exit(str(os.getenv('TORCH_DISABLE_NATIVE_JIT')))")
    with (tmp_path / "log").open("wb") as log, pytest.raises(ChildDied):
        await Child("shows", (), Reply, environ={"PYTHONPATH": str(tmp_path)}, stderr=log).start(None)
    assert (tmp_path / "log").read_text().strip() == value


def test_a_child_without_memory_for_a_thread_does_not_hang() -> None:
    """The stack of an ended thread is reused, so the new one starts, and then finds no memory for its first frame."""
    program = """
import contextlib, os, resource, threading, psutil
from p2prl.pipes import exit_when_orphaned

process = psutil.Process()
threading.Thread().start()
while process.num_threads() > 1:
    os.sched_yield()
resource.setrlimit(resource.RLIMIT_AS, (process.memory_info().vms, resource.RLIM_INFINITY))
with contextlib.suppress(MemoryError, RuntimeError):
    exit_when_orphaned(os.pipe()[0])
os._exit(7)
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=60).returncode == 7
