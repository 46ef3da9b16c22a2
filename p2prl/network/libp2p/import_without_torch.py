"""Import hivemind without torch: the daemon takes 70 MB instead of 320 MB, and starts in half the time.

hivemind's own `__init__` imports its trainers, and with them torch and scipy. Of its network half only two names touch
torch, and p2prl uses neither: placeholders that raise when they are called take their place. A process that has imported
hivemind already keeps what it has.
"""

import importlib
import importlib.util
import multiprocessing
import os
import sys
import warnings
from types import ModuleType
from typing import NoReturn

PLACEHOLDERS = {"hivemind.utils.mpfuture": "MPFuture", "hivemind.utils.tensor_descr": "TensorDescriptor"}


def import_hivemind() -> None:
    if "hivemind" in sys.modules:
        return
    os.environ.setdefault("HIVEMIND_LOGLEVEL", "CRITICAL")  # hivemind reads it once, when it is imported
    spec = importlib.util.find_spec("hivemind")
    if spec is None:
        raise ImportError("hivemind is not installed. Run: pip install hivemind==1.1.12")
    sys.modules["hivemind"] = importlib.util.module_from_spec(spec)  # its folder is known, its __init__ never runs
    for module, name in PLACEHOLDERS.items():
        stand_in = ModuleType(module, f"Stands in for {module}, which needs torch.")
        setattr(stand_in, name, _placeholder(module, name))
        sys.modules[module] = stand_in
    # hivemind makes a lock at its import. With another start method, that would take a process which tracks the lock.
    start_method = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("fork", force=True)
    try:
        with warnings.catch_warnings(action="ignore"):  # users can't fix hivemind's deprecation warnings
            importlib.import_module("hivemind.dht")
    finally:
        multiprocessing.set_start_method(start_method, force=True)


def _placeholder(module: str, name: str) -> type:
    def refuse(self: object, *args: object, **kwargs: object) -> NoReturn:
        raise RuntimeError(f"{module}.{name} is not loaded here: p2prl uses only hivemind's network")

    return type(name, (), {"__init__": refuse})
