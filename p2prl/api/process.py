"""Run an operation in a child process, for the Python API.

    python -m p2prl.api.process FOLDER

FOLDER is private to the user. It has the pickled call, and gets the result or the error.
"""

import json
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from p2prl.api.failure import read_failure, recorded_failure
from p2prl.errors import P2prlError
from p2prl.operations.reporter import Reporter
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape


class StderrReporter(Reporter):
    def note(self, text: str) -> None:
        print(escape(text), file=sys.stderr, flush=True)


def call[Request, Result](
    operation: Callable[[Home, Request, Reporter], Result], home: Home, request: Request
) -> Result:
    """Return the operation's result, or raise its error. Its messages go to our stderr, which in a notebook is the cell."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "call").write_bytes(pickle.dumps((operation, home, request)))
        with subprocess.Popen(
            [sys.executable, "-P", "-m", "p2prl.api.process", name],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            env=environment(),
        ) as process:
            try:
                for line in process.stdout or ():
                    sys.stderr.write(line)
            except BaseException:  # an interrupted cell must not leave it running
                process.terminate()
                raise
        if process.returncode:
            raise read_failure(folder / "failure", f"p2prl ended with code {process.returncode}; its output says why")
        return pickle.loads((folder / "result").read_bytes())


def environment() -> dict[str, str]:
    """Return this process's environment without the variables that would override a call's arguments."""
    return {name: value for name, value in os.environ.items() if name not in ("P2PRL_HOME", "P2PRL_INVITE")}


def toml_value(value: Any) -> Any:
    """Convert a script's value to the types that TOML has. Recipes write None as "none"."""
    if hasattr(value, "tolist"):  # an array or a scalar of numpy or torch
        value = value.tolist()
    if isinstance(value, Mapping):
        return {str(key): toml_value(inner) for key, inner in value.items()}
    if isinstance(value, set | frozenset):  # such as peft's target_modules; its order must not change the swarm id
        value = sorted(value, key=str)
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [toml_value(inner) for inner in value]
    return "none" if value is None else json.loads(json.dumps(value, default=str))


def main(folder: Path) -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the operation cleans up
    operation, home, request = pickle.loads((folder / "call").read_bytes())
    try:
        with recorded_failure(folder / "failure"):
            (folder / "result").write_bytes(pickle.dumps(operation(home, request, StderrReporter())))
    except P2prlError, KeyboardInterrupt:
        return 1
    return 0


if __name__ == "__main__":
    skip_final_collection()
    sys.exit(main(Path(sys.argv[1])))
