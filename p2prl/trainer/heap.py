"""Give the memory of freed tensors back to the system between requests. `protocol.ENVIRON` keeps it within one."""

import contextlib
import ctypes


def trim_heap() -> None:
    with contextlib.suppress(AttributeError):  # only glibc has it, and only glibc was told to keep memory
        ctypes.CDLL(None).malloc_trim(0)
