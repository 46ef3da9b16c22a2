"""Give freed memory back to the system. glibc keeps it for reuse, which saves page faults."""

import contextlib
import ctypes

M_ARENA_MAX = -8


def trim_heap() -> None:
    with contextlib.suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)


def use_one_heap() -> None:
    """Let all threads share the main heap. The free end of a thread's own heap is never trimmed."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)
