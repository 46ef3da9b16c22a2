"""Runs the model inside vLLM's scheduler process: one process instead of two, without shared memory between them.

vLLM instantiates this class by import path in its own process. That process doesn't notice when our engine process is
killed, and without `end_with_parent` it would linger with about 2 GB.
"""

import ctypes
import multiprocessing
import os
import signal
from typing import Any

from vllm.v1.executor.uniproc_executor import UniProcExecutor  # pyright: ignore[reportMissingImports]

PR_SET_PDEATHSIG = 1  # The value is from linux/prctl.h.


class OneProcess(UniProcExecutor):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        end_with_parent()
        super().__init__(*args, **kwargs)


def end_with_parent() -> None:
    """Have the kernel kill this process when its parent ends; end now if the parent has ended already."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    parent = multiprocessing.parent_process()
    if parent is not None and os.getppid() != parent.pid:
        os._exit(1)
