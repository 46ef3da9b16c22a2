"""Tell a slow child process from a hung one, by what the system counts while it is silent.

A load, a merge or a compilation runs inside libraries, which send no heartbeats. Disk traffic shows that it advances. CPU
time is weaker evidence, since CUDA spins while it waits for a hung GPU, so it only extends the timeout.
"""

import contextlib
import mmap
import sys
from typing import NamedTuple

import psutil

MAX_LATE = 10  # a child that is starved of CPU may take this many times its timeout
BLOCKED_CPU_SHARE = 0.01  # below this CPU share, a child counts as blocked
BUSY_TIMEOUTS = 10  # a child may compute without disk traffic for this many timeouts,
MAX_BUSY_S = 1800.0  # but no longer than this
MIN_DISK_BYTES = 2**20  # less may be a hung child's log


class Work(NamedTuple):
    cpu_s: float = 0.0
    disk_bytes: int = 0


def work_of(pid: int) -> Work:
    """Return the work of a process and its descendants, such as vLLM's core and compilers. Mapped files count too."""
    cpu_s = 0.0
    disk_bytes = 0
    with contextlib.suppress(psutil.Error):  # it has just ended
        root = psutil.Process(pid)
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                cpu_s += sum(process.cpu_times()[:4])
                disk_bytes += _disk_bytes(process)
    return Work(cpu_s, disk_bytes)


def _disk_bytes(process: psutil.Process) -> int:
    if sys.platform == "darwin":
        return getattr(process.memory_info(), "pageins", 0) * mmap.PAGESIZE
    if not hasattr(process, "io_counters"):  # a kernel without I/O accounting
        return 0
    counters = process.io_counters()
    return counters.read_bytes + counters.write_bytes


def hangs(silent_s: float, cpu_s: float, timeout_s: float) -> bool:
    """Whether a child is stuck, given that it has sent nothing for `silent_s` and used `cpu_s` of CPU time meanwhile.

    On a busy machine a working child is merely slow, and a restart would be slower still. So for a child that isn't blocked
    the timeout applies to CPU time, up to `MAX_LATE` timeouts of wall time.
    """
    is_late = timeout_s <= silent_s < MAX_LATE * timeout_s and silent_s * BLOCKED_CPU_SHARE < cpu_s < timeout_s
    return silent_s >= timeout_s and not is_late


class Silence:
    """A span in which a child owes a reply and sends nothing. Work counts from the first observation."""

    def __init__(self, now: float) -> None:
        self.observed_at = now
        self.reported_at = now
        self._began_at = now
        self._busy_at = now
        self._advanced_at = now
        self._first: Work | None = None
        self._latest = Work()
        self._at_advance = Work()

    def observe(self, now: float, work: Work) -> None:
        if self._first is None:
            self._first = work
            self._at_advance = work
            self._busy_at = now
        elif work.disk_bytes - self._at_advance.disk_bytes >= MIN_DISK_BYTES:
            self._at_advance = work
            self._advanced_at = now
            self._busy_at = now
        elif work.cpu_s - self._latest.cpu_s > BLOCKED_CPU_SHARE * (now - self.observed_at):
            self._busy_at = now
        self._latest = work
        self.observed_at = now

    def fault(self, timeout_s: float) -> str:
        """Return why the child counts as hung, or ""."""
        idle_s = self.observed_at - self._busy_at
        if idle_s >= timeout_s:
            return f"it used neither the processor nor the disk for {idle_s:.0f} s"
        busy_s = self.observed_at - self._advanced_at
        max_busy_s = max(timeout_s, min(BUSY_TIMEOUTS * timeout_s, MAX_BUSY_S))
        if hangs(busy_s, self._latest.cpu_s - self._at_advance.cpu_s, max_busy_s):
            return f"it computed or waited for a GPU for {busy_s:.0f} s without a result"
        return ""

    def __str__(self) -> str:
        first = self._first or Work()
        cpu_s = max(0.0, self._latest.cpu_s - first.cpu_s)
        disk_mb = max(0, self._latest.disk_bytes - first.disk_bytes) / 1e6
        silent_s = self.observed_at - self._began_at
        return f"{silent_s:.0f} s so far, with {cpu_s:.0f} s of processor time and {disk_mb:,.0f} MB of disk traffic"
