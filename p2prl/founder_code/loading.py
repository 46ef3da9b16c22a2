"""Confine this process, and import a founder's bundle into it. Only the processes of the pool call this.

The bundle's files are read-only, so that a hostile completion can't leave code or data behind in them. The current folder is
writable, and has links to them: relative paths work as they do beside the original file.
"""

import contextlib
import importlib.util
import os
import resource
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

from p2prl.environments.isolation.confinement import python_rights
from p2prl.environments.isolation.standard_library import allow_process_pools, copy_without_modes
from p2prl.founder_code.bundle import MAIN_MODULE
from p2prl.founder_code.messages import Setup
from p2prl.runtime import confine
from p2prl.runtime.seccomp import ESCAPES, FILE_METADATA


def confine_process(setup: Setup) -> list[str]:
    """Give up all that the owner has not allowed, and return the paths that stay readable."""
    for name in set(os.environ) - set(setup.keep):
        del os.environ[name]
    os.chdir(setup.scratch)
    if sys.platform.startswith("linux"):
        _, hard = resource.getrlimit(resource.RLIMIT_DATA)
        limit = setup.memory_bytes if hard == resource.RLIM_INFINITY else min(setup.memory_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    rights = python_rights() | dict.fromkeys((setup.folder, *setup.readable), confine.READ)
    rights |= dict.fromkeys((setup.scratch, *setup.devices), confine.CHANGE)
    sockets = confine.socket_calls(network=setup.network, has_gpu=bool(setup.devices))
    confine.restrict(rights, ESCAPES | FILE_METADATA | sockets, local_sockets=False)
    copy_without_modes()
    allow_process_pools(setup.scratch)
    return list(rights)


def import_bundle(setup: Setup) -> ModuleType:
    """Raises whatever the founder's code raises."""
    folder = Path(setup.folder)
    entry = folder / setup.entry
    for path in (*entry.parent.iterdir(), *folder.iterdir()):
        with contextlib.suppress(FileExistsError):
            os.symlink(path, path.name)
    if any(path != entry for path in folder.rglob("*.py")):  # a lone file such as math.py must hide no module
        sys.path.insert(0, str(entry.parents[setup.module.count(".")]))
        sys.path.append(str(entry.parent))
    if setup.module != MAIN_MODULE:
        return importlib.import_module(setup.module)
    module = ModuleType(MAIN_MODULE)
    # By its link, so that the code can write a log beside itself.
    module.__file__ = entry.name if entry.parent == folder else str(entry)
    sys.modules[MAIN_MODULE] = module
    own = importlib.util.find_spec(entry.stem) if entry.stem.isidentifier() and entry.stem not in sys.modules else None
    if own and own.origin == str(entry):  # a file of tools may import it, and must get the same globals
        sys.modules[entry.stem] = module
    exec(compile(entry.read_text("utf-8"), entry, "exec"), vars(module))
    return module


def find_in_bundle(name: str, main: ModuleType, setup: Setup) -> Any:
    """Return what NAME or FILE:NAME means. Raises whatever the founder's code raises."""
    file, _, attribute = name.rpartition(":")
    if not file:
        return getattr(main, attribute)
    path = Path(os.path.normpath(Path(setup.folder, setup.entry).parent / file))
    package = path.parent.relative_to(setup.folder).parts  # raises for a file outside the bundle
    for module in list(sys.modules.values()):  # the rewards may have imported it
        if getattr(module, "__dict__", {}).get("__file__") == str(path):
            return getattr(module, attribute)
    sys.path += [str(path.parent), setup.folder]
    dotted = ".".join((*package, path.stem))
    module = ModuleType(f"{dotted}_of_bundle" if dotted in sys.modules else dotted)
    module.__file__ = str(path)
    module.__package__ = ".".join(package)
    sys.modules[module.__name__] = module
    exec(compile(path.read_text("utf-8"), path, "exec"), vars(module))
    return getattr(module, attribute)


class MissedFiles:
    """Notes when the bundle's code opens a file or a connection that it doesn't have here. Code often hides that error."""

    def __init__(self, folder: str, readable: Iterable[str], has_network: bool) -> None:
        self._has_network = has_network
        self._host = ""  # that was looked up without network
        self._folder = folder
        self._readable = tuple(readable)
        self._temporary = os.path.join(os.getcwd(), "tmp")  # how the paths of `tempfile` begin
        self._paths: dict[str, None] = {}
        sys.addaudithook(self._audit)

    def take_warning(self) -> str:
        """Return a sentence about the first such file since the last call, unless the code has written it since."""
        if host := self._host:
            self._host = ""
            return f"the code tries to reach {host[:120]!r}, but has no network without the setting reward.network"
        missed = [path for path in self._paths if not self._is_here(path)]
        self._paths.clear()
        if not missed:
            return ""
        return (
            f"the reward code opens {missed[0][-120:]!r}, which is not among its files. If it needs that file, use a "
            "relative path, and name it with --reward-files"
        )

    def _is_here(self, path: str) -> bool:
        absolute = Path(os.path.abspath(path))
        if not any(map(absolute.is_relative_to, self._readable)) or not os.path.exists(absolute):
            return False
        # SQLite leaves an empty file in place of a missing database.
        return absolute.suffix not in (".db", ".sqlite", ".sqlite3") or os.path.getsize(absolute) > 0

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "socket.getaddrinfo" and args[1] and not self._has_network:  # with a port, so to connect
            self._host = str(args[0])
        is_database = event == "sqlite3.connect"
        is_read = event == "open" and args[2] & os.O_ACCMODE == os.O_RDONLY
        if not (is_database or is_read) or not isinstance(args[0], str | os.PathLike):
            return
        caller = sys._getframe().f_back
        while caller and caller.f_globals.get("__name__", "").startswith(("pathlib", "pandas.io", "gzip", "numpy.lib")):
            caller = caller.f_back
        if caller is None or not caller.f_code.co_filename.startswith(self._folder):
            return
        path = os.fsdecode(args[0]).removeprefix("file:").partition("?")[0]
        is_temporary = ":memory:" in path or "mode=memory" in str(args[0]) or path.startswith(self._temporary)
        if not is_temporary and not self._is_here(path):
            self._paths[path] = None
