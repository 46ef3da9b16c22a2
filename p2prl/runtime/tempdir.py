"""Temporary folders that don't outlive their process for long.

Paths are short enough for sockets. The folder of a killed process is removed by the next process that makes one.

Invariant: a folder whose process lives is never touched. The process holds a lock on it, which the kernel frees.
"""

import fcntl
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

PLACE = Path("/tmp")  # the path of a socket may have 104 characters
PREFIX = "p2prl-of-"
MIN_AGE_S = 10.0  # a younger one may not have its lock yet


class TempFolder(tempfile.TemporaryDirectory):
    """A temporary folder that stays locked until it is cleaned up or its process exits."""

    def __init__(self) -> None:
        _remove_dead()
        super().__init__(prefix=f"{PREFIX}{os.getpid()}-", dir=PLACE)
        self._lock = _lock(Path(self.name))

    def cleanup(self) -> None:
        super().cleanup()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _remove_dead() -> None:
    for folder in PLACE.glob(f"{PREFIX}*"):
        with suppress(OSError):  # another process was faster
            stat = folder.lstat()
            if stat.st_uid != os.getuid() or time.time() - stat.st_mtime < MIN_AGE_S:
                continue
            if (lock := _lock(folder)) is not None:
                shutil.rmtree(folder, ignore_errors=True)
                os.close(lock)


def _lock(folder: Path) -> int | None:
    """Return a descriptor that holds the folder's lock until it is closed; None if another process has it."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor
