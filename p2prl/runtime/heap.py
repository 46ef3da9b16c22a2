"""Give the memory of freed tensors back to the system. glibc keeps it for reuse, which saves page faults."""

import contextlib
import ctypes


def trim_heap() -> None:
    with contextlib.suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)
