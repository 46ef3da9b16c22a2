"""Adapts the parts of Python's standard library that confinement would break, so that ordinary code runs unchanged."""

import ctypes
import mmap
import os
import shutil
import sys
import weakref
from typing import Any

_SEMAPHORE_BYTES = 256  # more than any sem_t


def copy_without_modes() -> None:
    """Let `shutil.copy` and `copytree` copy contents only, since modes and times can't be set."""

    def skip(*args: object, **kwargs: object) -> None:
        pass

    shutil.copymode = skip
    shutil.copystat = skip


def allow_process_pools(scratch: str) -> None:
    """Let `multiprocessing` work without /dev/shm, where other programs keep their memory.

    Its locks become unnamed semaphores in shared pages. Only forked processes inherit those, so every start method forks.
    """
    if not sys.platform.startswith("linux"):
        return
    import _multiprocessing  # pyright: ignore[reportMissingImports]
    import multiprocessing.heap

    internals: Any = multiprocessing
    named: Any = _multiprocessing.SemLock

    class UnnamedSemaphore(named):
        def __new__(cls, kind: int, value: int, maxvalue: int, name: str, unlink: bool) -> UnnamedSemaphore:
            page = mmap.mmap(-1, _SEMAPHORE_BYTES)
            address = ctypes.addressof(ctypes.c_char.from_buffer(page))
            ctypes.CDLL(None).sem_init(ctypes.c_void_p(address), 1, value)  # 1: shared between processes
            semaphore = cls._rebuild(address, kind, maxvalue, None)
            weakref.finalize(semaphore, page.close).atexit = False
            return semaphore

    _multiprocessing.SemLock = UnnamedSemaphore
    fork = multiprocessing.get_context("fork")
    internals.context._concrete_contexts.update(spawn=fork, forkserver=fork)
    internals.context._default_context._default_context = fork
    internals.heap.Arena._dir_candidates = []
    # A manager's socket lies here, and a socket's path may have only 107 bytes.
    internals.current_process()._config["tempdir"] = f"/proc/self/fd/{os.open(scratch, os.O_PATH)}"
