"""Give freed memory back to the system. glibc keeps it for reuse, which saves page faults."""

import atexit
import contextlib
import ctypes
import gc

M_ARENA_MAX = -8


def trim_heap() -> None:
    with contextlib.suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)


def use_one_heap() -> None:
    """Let all threads share the main heap. The free end of a thread's own heap is never trimmed."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def skip_final_collection() -> None:
    """Leave the memory to the system at exit. With torch imported, collecting the garbage would take a second."""
    atexit.register(gc.freeze)
