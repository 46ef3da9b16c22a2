"""The processes of a benchmark: daemons and measuring children, what they cost, and their end.

In: what to start. Out: running processes, the replies of children, the memory and CPU time of process trees.

Invariants: leaving the `with` ends every process that was started and all their children; each holds the read end of our
pipe, so that even kill -9 of the benchmark ends them.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Self

import msgspec
import psutil

from p2prl.errors import P2prlError

PLAN = "plan.json"
STOP_S = 10.0
LOCAL = ("swarm.host=127.0.0.1", "swarm.port=0", "web.port=0", "limits.threads=1")


class Cost(msgspec.Struct, frozen=True):
    """Resources of a process and its descendants. `mapped`: the files that any of them has mapped."""

    rss_bytes: int
    pss_bytes: int
    cpu_s: float
    by_process: dict[str, int]
    mapped: frozenset[str]


class Processes:
    """Everything that one benchmark starts, in a temporary folder."""

    def __init__(self) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="p2prl-bench-"))
        self._read_end, self._write_end = os.pipe()
        self._running: list[subprocess.Popen] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)  # a second Ctrl-C doesn't stop this half-way
        try:
            os.close(self._write_end)
            self.end(*self._running)
            os.close(self._read_end)
            shutil.rmtree(self.root, ignore_errors=True)
        finally:
            signal.signal(signal.SIGINT, before)

    def daemon(
        self,
        name: str,
        role: str,
        recipe: str = "addition",
        module: str = "p2prl",
        options: Sequence[str] = (),
        python: str = sys.executable,
        variables: Mapping[str, str] | None = None,
    ) -> subprocess.Popen:
        """Start `p2prl run` in the home `root/name`; `recipe` may be an invite."""
        home = self.root / name
        command = [python, "-P", "-m", module, "--home", str(home), "run", recipe, "--role", role]
        command += ["--parent-pipe", str(self._read_end)]
        for value in LOCAL:
            command += ["--set", value]
        home.mkdir(exist_ok=True)
        with (self.root / f"{name}.log").open("wb") as log:
            return self._start([*command, *options], variables, stdout=log, stderr=log)

    def child(self, module: str, reply: Any, plan: object = None) -> Any:
        """Run a measuring child (see `measuring`) to its end; its JSON as a `reply`."""
        process, stdout = self._measure(module, plan)
        output = stdout.read()
        code = process.wait()
        if code != 0:
            raise P2prlError(f"{module} ended with {code}; its messages are above")
        return msgspec.json.decode(output, type=reply)

    def background(self, module: str, plan: object = None) -> tuple[subprocess.Popen, Any]:
        """Start a measuring child that stays; returns the JSON that it prints when it is ready."""
        process, stdout = self._measure(module, plan)
        if not (line := stdout.readline()):
            raise P2prlError(f"{module} did not start; its messages are above")
        return process, msgspec.json.decode(line)

    def _measure(self, module: str, plan: object) -> tuple[subprocess.Popen, IO[bytes]]:
        (self.root / PLAN).write_bytes(msgspec.json.encode(plan))
        command = [sys.executable, "-P", "-m", module, str(self._read_end), str(self.root)]
        process = self._start(command, stdout=subprocess.PIPE)
        assert process.stdout is not None
        return process, process.stdout

    def log_of(self, name: str) -> str:
        """The end of a daemon's log."""
        return (self.root / f"{name}.log").read_text(errors="replace")[-2000:]

    def end(self, *ending: subprocess.Popen) -> None:
        """Send SIGTERM, wait a while, then SIGKILL; kill children that outlive their parent."""
        left: list[psutil.Process] = []
        for process in ending:
            with contextlib.suppress(psutil.NoSuchProcess):
                left += psutil.Process(process.pid).children(recursive=True)
            process.terminate()
        deadline = time.monotonic() + STOP_S
        for process in ending:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.stdout is not None:
                process.stdout.close()
        for child in left:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        deadline = time.monotonic() + STOP_S
        while not all(map(is_gone, left)) and time.monotonic() < deadline:
            time.sleep(0.01)
        self._running = [process for process in self._running if process not in ending]

    def crash(self, process: subprocess.Popen) -> None:
        """Kill only this process, and forget it, since its pid may be given to another."""
        process.kill()
        process.wait()
        self._running.remove(process)

    def _start(
        self, command: list[str], variables: Mapping[str, str] | None = None, **streams: Any
    ) -> subprocess.Popen:
        process = subprocess.Popen(
            command, pass_fds=(self._read_end,), stdin=subprocess.DEVNULL, start_new_session=True,
            env={**os.environ, **(variables or {}), "TMPDIR": str(self.root)}, **streams,
        )  # fmt: skip
        self._running.append(process)
        return process


def is_gone(process: psutil.Process) -> bool:
    """Whether a process has ended; a zombie that a container's first process doesn't reap counts as ended."""
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def cost(pid: int) -> Cost:
    """Return the current cost of the tree under `pid`; CPU time counts from the start of each process."""
    process = psutil.Process(pid)
    tree = [process, *process.children(recursive=True)]
    memory = [member.memory_full_info() for member in tree]
    times = [member.cpu_times() for member in tree]
    return Cost(
        rss_bytes=sum(info.rss for info in memory),
        pss_bytes=sum(info.pss for info in memory),
        cpu_s=sum(time.user + time.system for time in times),
        by_process={label(member): info.rss for member, info in zip(tree, memory, strict=True)},
        mapped=frozenset(mapped.path for member in tree for mapped in member.memory_maps()),
    )


def words_of(process: psutil.Process) -> list[str]:
    """Return the words of a process's command line, or none if it has ended.

    A forked child's title is padded when it is shorter than its server's arguments. psutil then does not split it.
    """
    try:
        return " ".join(process.cmdline()).split()
    except psutil.Error:
        return []


def label(process: psutil.Process) -> str:
    """The program, or the module that Python runs: p2pd, environments.process."""
    words = words_of(process)
    modules = [words[index + 1] for index, word in enumerate(words[:-1]) if word == "-m"]
    return modules[0].removeprefix("p2prl.") if modules else process.name()
