"""A reward process as the daemon sees it, together with the programs that its code starts and its temporary files.

Programs and temporary files count against `reward.memory`. They are measured at intervals, so they can pass the limit
briefly.
"""

import asyncio
import contextlib
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any, NamedTuple

import psutil

from p2prl.founder_code.messages import Reply
from p2prl.runtime.children import Child, ChildDied

MODULE = "p2prl.founder_code.process"


class Usage(NamedTuple):
    """`outside_bytes` is the part of `memory_bytes` that programs and temporary files take."""

    memory_bytes: int
    num_running: int
    outside_bytes: int = 0


class RewardProcess(Child):
    """It is started once. Its programs and its folder of temporary files go when it ends."""

    def __init__(self, scratch: Path, environ: Mapping[str, str], stderr: IO[bytes] | None) -> None:
        self._temporary = tempfile.mkdtemp(prefix=f"tmp-{os.getpid()}-", dir=scratch)
        self._programs = set[psutil.Process]()
        self.is_over_limit = False  # it was ended for its usage
        environ = {**environ, "TMPDIR": self._temporary}
        super().__init__(MODULE, (), Reply, environ=environ, stderr=stderr, patience_s=0.5)

    def usage(self) -> Usage:
        """Mapped files, and what a fork shares with its parent, don't count. Blocks."""
        if (pid := self.pid) is None:
            return Usage(0, 0)
        own_bytes = 0
        outside_bytes = _bytes_in(self._temporary)
        num_running = 0
        with contextlib.suppress(psutil.Error):  # it may have just ended
            process = psutil.Process(pid)
            memory = process.memory_info()
            own_bytes = memory.rss - getattr(memory, "shared", 0)
            num_running += process.status() == psutil.STATUS_RUNNING
        for program in self._find_programs(pid):
            with contextlib.suppress(psutil.Error):
                outside_bytes += program.memory_full_info().uss
                num_running += program.status() == psutil.STATUS_RUNNING
        return Usage(own_bytes + outside_bytes, num_running, outside_bytes)

    def _find_programs(self, pid: int) -> set[psutil.Process]:
        """A program may leave the session or lose its parent, so those that were seen once are remembered."""
        found = {program for program in self._programs if program.is_running()}
        with contextlib.suppress(psutil.Error):
            found.update(psutil.Process(pid).children(recursive=True))
        for other in set(psutil.pids()) - {0, pid}:
            with contextlib.suppress(OSError, psutil.Error):
                if os.getsid(other) == pid:
                    found.add(psutil.Process(other))
        self._programs = found
        return found

    async def _reap(self, process: Any, why: str, unexpected: bool, patience_s: float) -> ChildDied:
        self._find_programs(process.pid)  # while they still have their parent
        died = await super()._reap(process, why, unexpected, patience_s)
        for program in self._find_programs(process.pid):
            with contextlib.suppress(psutil.Error):
                program.kill()
        await asyncio.to_thread(shutil.rmtree, self._temporary, ignore_errors=True)
        return died


def remove_abandoned(scratch: Path) -> None:
    """Remove the temporary files of daemons that were killed."""
    for folder in scratch.glob("tmp-*-*"):
        daemon = folder.name.split("-")[1]
        if daemon.isdecimal() and len(daemon) < 10 and not psutil.pid_exists(int(daemon)):
            shutil.rmtree(folder, ignore_errors=True)


def _bytes_in(folder: str) -> int:
    total = 0
    for parent, folders, files in os.walk(folder):
        for name in (*folders, *files):
            with contextlib.suppress(OSError):
                total += 512 * os.lstat(os.path.join(parent, name)).st_blocks
    return total
