"""The daemon's child processes: start them, send them requests, end them; and the main loop of a child.

A child is spawned with one end of a socket pair, and exits when the pair closes, so that none survives its daemon. Children
start with -P, so that modules in the current folder can't replace installed ones.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import sys
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec
import psutil

from p2prl.errors import OutOfMemory, P2prlError
from p2prl.pipes import AsyncPipe, BlockingPipe, PipeClosed
from p2prl.runtime import fork_server
from p2prl.runtime.failure import ChildFailed, FailureKind, kind_of
from p2prl.runtime.fork_server import Forked
from p2prl.runtime.installer import has_compiler
from p2prl.runtime.paths import Home
from p2prl.runtime.progress import Silence, hangs, work_of

KILLED = "killed: another program sent SIGKILL, or the machine ran out of memory"
MEANINGS = {
    "SIGXCPU": "it used more of the processor than allowed",
    "SIGPROF": "it used more of the processor than allowed, in code that can't be interrupted",
    "SIGALRM": "it ran longer than allowed and did not stop when asked",
    "SIGXFSZ": "it wrote a larger file than allowed",
    "SIGSEGV": "compiled code in it crashed",
    "SIGBUS": "compiled code in it crashed, or a file that it had mapped was cut short",
    "SIGILL": "compiled code in it is built for another processor",
    "SIGABRT": "compiled code in it gave up",
    "SIGSYS": "it made a system call that is not allowed",
    "SIGTERM": "it was told to stop",
    "SIGINT": "it was interrupted",
}


def describe_exit_code(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    if code == -signal.SIGKILL:
        return KILLED
    name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
    return f"ended by {name}: {MEANINGS[name]}" if name in MEANINGS else f"ended by {name}"


NO_MEMORY = "memory ran out; free some, or run a recipe with a smaller model"
NAMES = {  # for messages
    "p2prl.environments.process": "the environment process",
    "p2prl.founder_code.process": "the reward process",
    "p2prl.trainer.process": "the trainer process",
}
NOTICES = ("Beat", "Planned")  # message types that aren't replies: a heartbeat, and the engine's memory plan
MAX_LOG_BYTES = 8 * 2**20  # children.log is rotated at this size.
# These run a model, and are judged by their progress. The others run foreign code, which must not extend its own timeout.
MODEL_MODULES = ("p2prl.rollout.engine_process", "p2prl.trainer.process")
ACTIVITIES = {  # for messages, by the type of a request
    "Setup": "starting",
    "Load": "loading weights",
    "Follow": "loading weights",
    "Probe": "running its probe, which may compile the model",
    "Generate": "generating",
    "Imitate": "training on demonstrations",
    "Sleep": "freeing the GPU",
    "Checkpoint": "writing a checkpoint",
}
OBSERVE_S = 5.0  # between two observations of a silent child
REPORT_S = 30.0  # between two lines about its progress
START = -1  # the request id of a child's first reply, which says that it is ready
START_PATIENCE_S = 0.5  # grace period during startup, when a child has no work to lose and may not read its pipe yet


class ChildDied(ChildFailed):
    """The child ended or stopped answering; the message says how. `killed`: by the system or a person, not by us."""

    def __init__(
        self, message: str, module: str = "", *, killed: bool = False, kind: FailureKind = FailureKind.OTHER
    ) -> None:
        super().__init__(message, FailureKind.OUT_OF_MEMORY if killed else kind)
        self.module = module
        self.killed = killed


def unless_failed(reply: Any, name: str) -> Any:
    """Return the reply of the child `name`, or raise the error that a `Failed` one stands for."""
    if type(reply).__name__ != "Failed":
        return reply
    kind = _kind_in(reply)
    message = f"{name}: {reply.message}"
    raise OutOfMemory(message) if kind is FailureKind.OUT_OF_MEMORY else ChildFailed(message, kind)


def _kind_in(reply: Any) -> FailureKind:
    """Only the processes that run a model classify their failures."""
    kind = getattr(reply, "kind", None)
    return kind if isinstance(kind, FailureKind) else FailureKind.OTHER


class _Pending(NamedTuple):
    reply: asyncio.Future
    timeout_s: float
    activity: str


class Child:
    """One child process with numbered requests. `start` and `request` may be used again after it died."""

    def __init__(
        self,
        module: str,
        args: Sequence[str],
        reply_type: Any,
        *,
        environ: Mapping[str, str],
        stderr: IO[bytes] | int | None = None,
        patience_s: float = 3.0,
    ) -> None:
        """`stderr` gets the child's output. The child has `patience_s` to end by itself before it is killed."""
        self.module = module
        self._args = tuple(args)
        self._reply_type = reply_type
        self._name = NAMES.get(module) or "the " + module.rpartition(".")[2].replace("_", " ")
        self._environ = dict(environ)
        self._stderr = stderr
        self._patience_s = patience_s
        self._process: Process | Forked | None = None
        self._pipe: AsyncPipe | None = None
        self._reader: asyncio.Task | None = None
        self._ending: asyncio.Task[ChildDied] | None = None  # cleanup of the previous process
        self._pending_replies: dict[int, _Pending] = {}
        self._ids = itertools.count()
        self._last_message = 0.0, 0.0  # event loop time, and the child's CPU time
        self._silence = Silence(0.0)
        self._fatal_kind = FailureKind.OTHER
        self.num_starts = 0
        self.on_progress: Callable[[str], None] = lambda line: None  # called during long, silent work
        self.on_death: Callable[[str], None] = lambda why: None  # called when no request was waiting
        self.on_notice: Callable[[Any], None] = lambda notice: None

    @property
    def alive(self) -> bool:
        return self.pid is not None and self._pipe is not None

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None and self._process.returncode is None else None

    @property
    def cpu_s(self) -> float:
        """The CPU time of the running process, and of its children that have ended."""
        try:
            return sum(psutil.Process(self.pid).cpu_times()[:4]) if self.pid else 0.0
        except psutil.Error:  # it has just ended
            return 0.0

    async def start(self, setup: object | None, *, timeout_s: float = 120.0) -> Any:
        """Spawn the child, send `setup`, return its first reply. Raises ChildDied."""
        await self.stop()
        self._ending = None
        self._fatal_kind = FailureKind.OTHER
        ours, theirs = socket.socketpair()
        with theirs:
            self._process = await self._spawn(theirs.fileno())
        self.num_starts += 1
        try:
            self._pipe = await AsyncPipe.open(ours, self._reply_type)
            self._reader = asyncio.create_task(self._read(), name=f"read {self.module}")
            return await self._exchange(START, setup, timeout_s)
        except BaseException:  # a cancellation too: a child whose replies are not read must not count as alive
            await self._end("was stopped at its start", patience_s=START_PATIENCE_S)
            raise

    async def _spawn(self, pipe: int) -> Process | Forked:
        environ = {**os.environ, **self._environ}
        # On a GPU, torch would compile some products at their first use.
        if not has_compiler():
            environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
        has_own_python_path = "PYTHONPATH" in self._environ
        if fork_server.SOCKET in environ and self.module in fork_server.MODULES and not has_own_python_path:
            output = self._stderr if isinstance(self._stderr, int) else (self._stderr or sys.stderr).fileno()
            with contextlib.suppress(OSError):  # it may have ended
                return await fork_server.fork(
                    environ[fork_server.SOCKET], self.module, self._args, environ, (pipe, output)
                )
        return await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", self.module, str(pipe), *self._args, pass_fds=(pipe,), env=environ,
            stdin=asyncio.subprocess.DEVNULL, stdout=self._stderr, stderr=self._stderr, start_new_session=True,
        )  # fmt: skip

    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any:
        """Send `make(id)`, return the reply with that id. Raises ChildDied, and P2prlError for a `Failed` reply.

        The child is terminated if it sends nothing for `timeout_s`, not even a heartbeat (`Beat`). One that is merely slow
        gets longer: see `runtime.progress`.
        """
        if not self.alive:
            if self._pipe is None and self._ending is None:
                raise ChildDied(f"{self._name} is not running", self.module)
            raise await self._end("ended")
        request_id = next(self._ids)
        return unless_failed(await self._exchange(request_id, make(request_id), timeout_s), self._name)

    async def stop(self, patience_s: float | None = None) -> None:
        """Close the pipe, which ends the child; kill it if it does not end in `patience_s`, by default its own."""
        if self._process is not None or self._ending is not None:
            await self._end("was stopped", patience_s=patience_s)

    async def _exchange(self, request_id: int, record: object | None, timeout_s: float) -> Any:
        loop = asyncio.get_running_loop()
        pipe = self._pipe
        assert pipe is not None
        future = loop.create_future()
        sent = (loop.time(), self._cpu_s())
        if not self._pending_replies:
            self._silence = Silence(loop.time())
        self._pending_replies[request_id] = _Pending(
            future, timeout_s, ACTIVITIES.get(type(record).__name__, "working")
        )
        try:
            if record is not None:
                await pipe.send(record)
            while not future.done():
                wait_s = (
                    self._check_progress() if self.module in MODEL_MODULES else self._check_timeout(sent, timeout_s)
                )
                await asyncio.wait([future], timeout=wait_s)
            return future.result()
        except PipeClosed as error:
            future.cancel()  # the reply will not be read
            raise await self._end(str(error)) from None
        finally:
            self._pending_replies.pop(request_id, None)

    def _check_timeout(self, sent: tuple[float, float], timeout_s: float) -> float:
        """Return the time until the next check. Raises PipeClosed if the child hangs."""
        active_at, active_cpu_s = max(sent, self._last_message)
        silent_s = asyncio.get_running_loop().time() - active_at
        if hangs(silent_s, self._cpu_s() - active_cpu_s, timeout_s):
            raise PipeClosed(f"did not answer within {silent_s:.0f} s")
        return max(timeout_s - silent_s, timeout_s / 10)

    def _check_progress(self) -> float:
        """Do the same for a child that runs a model. Its requests wait for each other, so the longest timeout holds."""
        now = asyncio.get_running_loop().time()
        silence = self._silence
        longest = max(self._pending_replies.values(), key=lambda pending: pending.timeout_s)
        period_s = min(OBSERVE_S, longest.timeout_s / 10)
        if self.pid is None or now - silence.observed_at < period_s:
            return period_s
        silence.observe(now, work_of(self.pid))
        if fault := silence.fault(longest.timeout_s):
            raise PipeClosed(f"did not answer while {longest.activity}: {fault}")
        if now - silence.reported_at >= REPORT_S:
            silence.reported_at = now
            self.on_progress(f"{self._name} is still {longest.activity}: {silence}")
        return period_s

    async def _read(self) -> None:
        assert self._pipe is not None
        try:
            while True:
                reply = await self._pipe.receive()
                now = asyncio.get_running_loop().time()
                self._last_message = now, self._cpu_s()
                self._silence = Silence(now)
                kind = type(reply).__name__
                request_id = getattr(reply, "id", START)
                if kind in NOTICES:
                    self.on_notice(reply)
                elif kind == "Failed" and (request_id == START or getattr(reply, "fatal", False)):
                    self._fatal_kind = _kind_in(reply)
                    raise PipeClosed(f"can't {'start' if request_id == START else 'go on'}: {reply.message}")
                elif (pending := self._pending_replies.get(request_id)) and not pending.reply.done():
                    pending.reply.set_result(reply)
        except PipeClosed as error:
            if self._process is not None:  # `stop` and a timeout clear `_process` first
                await self._end(str(error), unexpected=True)

    def _cpu_s(self) -> float:
        try:
            return sum(psutil.Process(self.pid).cpu_times()[:2]) if self.pid else 0.0  # user and system time
        except psutil.Error:  # it has just ended
            return 0.0

    async def _end(self, why: str, *, unexpected: bool = False, patience_s: float | None = None) -> ChildDied:
        """Terminate the process; `why` goes into the returned error. Later calls return the first call's error."""
        if self._process is not None:
            process = self._process
            self._process = None
            patience_s = self._patience_s if patience_s is None else patience_s
            self._ending = asyncio.create_task(
                self._reap(process, why, unexpected, patience_s), name=f"end {self.module}"
            )
        assert self._ending is not None
        return await asyncio.shield(self._ending)  # cleanup continues if the caller is cancelled

    async def _reap(self, process: Process | Forked, why: str, unexpected: bool, patience_s: float) -> ChildDied:
        pipe = self._pipe
        self._pipe = None
        if pipe is not None:
            pipe.close()
        if self._reader is not None:
            self._reader.cancel()
        try:
            code = await asyncio.wait_for(process.wait(), patience_s)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            code = None  # the signal was ours
        if code != 0:  # else the child has ended its own processes
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # the child has a session of its own
        log = "" if self._stderr is None or isinstance(self._stderr, int) else str(self._stderr.name)
        died = ChildDied(
            f"{self._name} {why} ({describe_exit(code, log)})",
            self.module,
            killed=code == -signal.SIGKILL,
            kind=FailureKind.STOPPED if code == -signal.SIGTERM else self._fatal_kind,
        )
        if unexpected and not self._pending_replies:  # a request that waits raises it
            self.on_death(str(died))
        for pending in self._pending_replies.values():
            if not pending.reply.done():
                pending.reply.set_exception(died)
        return died


def open_log(home: Home) -> IO[bytes]:
    """Open the owner-only log file for the output of child processes, rotating it first if it is large."""
    home.logs.mkdir(mode=0o700, parents=True, exist_ok=True)
    if home.children_log.is_file() and home.children_log.stat().st_size > MAX_LOG_BYTES:
        home.children_log.replace(home.children_log.with_suffix(".log.1"))
    return open(home.children_log, "ab", buffering=0, opener=lambda path, flags: os.open(path, flags, 0o600))


def trim_log(log: IO[bytes]) -> None:
    """Rotate a large log in place, since children have it open. Its end goes into the file that `open_log` rotates to."""
    if os.fstat(log.fileno()).st_size <= MAX_LOG_BYTES:
        return
    with contextlib.suppress(OSError), open(log.name, "rb") as full:
        full.seek(-MAX_LOG_BYTES, os.SEEK_END)
        with open(f"{log.name}.1", "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as older:
            older.write(full.read(MAX_LOG_BYTES))
    log.truncate(0)


def trim_log_file(path: Path) -> None:
    """Do the same for a log that other processes append to, if it exists."""
    with contextlib.suppress(OSError), open(path, "r+b") as log:
        trim_log(log)


def describe_exit(code: int | None, log: str = "") -> str:
    """Describe how a child ended; `code` None: we killed it."""
    description = "killed, since it did not end by itself" if code is None else describe_exit_code(code)
    return f"{description}; its last output is in {log}" if code and code > 0 and log else description


# -- in the child -----------------------------------------------------------------------------------------------------

Start = Callable[[BlockingPipe], tuple[object, Callable[[], None]]]


def set_session_niceness(niceness: int) -> None:
    """Lower the priority of the session that this child leads, where the system allows that.

    With autogroups (see sched(7)), Linux divides the CPU between sessions, and `os.nice` counts only within one.
    """
    if os.getsid(0) == os.getpid():
        with contextlib.suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(niceness))


def run_child(fd: int, messages: Any, start: Start, *, niceness: int = 0) -> int:
    """Run a child's main loop until the daemon closes the pipe. Returns the exit code.

    `messages` has the types `Request` and `Failed`. `start(pipe)` returns the first reply and the function that serves
    requests from then on. An exception in `start` is sent to the daemon as the reason, and the exit code is 1.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches children too; the daemon drains, then closes the pipe
    os.nice(niceness)
    pipe: BlockingPipe = BlockingPipe.inherited(fd, messages.Request)

    def report(error: Exception, message: str) -> None:
        failed = messages.Failed(id=START, message=message)
        pipe.send(msgspec.structs.replace(failed, kind=kind_of(error)) if hasattr(failed, "kind") else failed)

    try:
        try:
            ready, serve = start(pipe)
        except (P2prlError, ImportError, OSError, RuntimeError, ValueError) as error:
            report(error, str(error))
            return 1
        except MemoryError as error:
            report(error, NO_MEMORY)
            return 1
        except Exception as error:  # its traceback goes to the log, and the daemon gets more than an exit code
            report(error, f"{type(error).__name__}: {str(error)[:300]}")
            raise
        pipe.send(ready)
        serve()
    except PipeClosed:
        return 0
    return 0
