"""Tells from its imports whether a founder's code can call a judge. Pure.

This is no guard, since the sandbox decides who has the network. It only says where further calls can't cost money.
"""

import ast
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath

_REACH_OUT = {
    *("asyncio", "ftplib", "http", "socket", "urllib", "xmlrpc"),
    *("ctypes", "importlib", "multiprocessing", "subprocess"),
}
_ONLY_COMPUTE = {"latex2sympy2_extended", "math_verify", "numpy", "pandas", "rapidfuzz", "regex", "scipy", "sympy"}
_SIGNS = re.compile(rb"""["']\w+://|__import__|os\.(popen|system)""")  # These reach out without a telling import.
_OFFLINE = (sys.stdlib_module_names - _REACH_OUT) | _ONLY_COMPUTE


def is_offline(files: Mapping[str, bytes]) -> bool:
    """Whether a bundle's modules import only each other and libraries that are known to open no connections."""
    modules = {PurePosixPath(name): source for name, source in files.items() if name.endswith(".py")}
    # A lone file runs under another name.
    own = {path.with_suffix("").parts[0] for path in modules if len(modules) > 1}
    try:
        imported = {name for source in modules.values() for name in _imports(ast.parse(source))}
    except SyntaxError, ValueError, RecursionError:
        return False
    if any(map(_SIGNS.search, modules.values())):
        return False
    return bool(modules) and imported <= _OFFLINE | (own - _REACH_OUT)


def _imports(module: ast.Module) -> Iterator[str]:
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield (node.module or "").partition(".")[0]
