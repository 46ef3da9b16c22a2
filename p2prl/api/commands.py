"""Runs a `p2prl` command for the Python API, and turns its exit code back into the exception."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping

from p2prl import errors
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home

_ERRORS: dict[int, type[P2prlError]] = {
    kind.exit_code: kind
    for kind in (
        errors.ConfigError,
        errors.NoDaemon,
        errors.Refused,
        errors.PreflightFailed,
        errors.HomeLocked,
        errors.SwarmUnreachable,
    )
}
_ERROR_PREFIXES = ("error: ", "Error: ")  # ours, and click's


def command_line(home: Home, *args: object) -> list[str]:
    """Return the arguments that run `p2prl` for the node whose data directory is `home`."""
    return [sys.executable, "-P", "-m", "p2prl", *home.options, *map(str, args)]


def run_command(home: Home, *args: object) -> str:
    """Return the command's stdout. Its progress goes to our stderr, which in a notebook is the cell."""
    stderr_tail: list[str] = []
    with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
        with subprocess.Popen(
            command_line(home, *args),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env=environment(),
        ) as process:
            assert process.stderr is not None
            is_error = False
            try:
                for line in process.stderr:
                    stderr_tail = [*stderr_tail[-99:], line]
                    is_error = is_error or line.startswith((*_ERROR_PREFIXES, "Usage: "))
                    if not is_error:
                        sys.stderr.write(line)
            except BaseException:  # an interrupted cell must not leave it running
                process.terminate()
                raise
        if process.returncode:
            raise error_of(process.returncode, "".join(stderr_tail))
        output.seek(0)
        return output.read()


def environment() -> dict[str, str]:
    """Return this process's environment without the variables that would override a call's arguments."""
    return {name: value for name, value in os.environ.items() if name not in ("P2PRL_HOME", "P2PRL_INVITE")}


def error_of(exit_code: int, stderr: str) -> P2prlError:
    """Return the exception for a command that ended with this code and output."""
    lines = stderr.strip().splitlines()
    first = max((number for number, line in enumerate(lines) if line.startswith(_ERROR_PREFIXES)), default=None)
    if first is None:
        return P2prlError(f"p2prl ended with code {exit_code}: " + "\n".join(lines[-20:]))
    return _ERRORS.get(exit_code, P2prlError)("\n".join(lines[first:]).partition(": ")[2])


def assignments(option: str, values: Mapping[str, object] | None) -> list[str]:
    """Return `option KEY=VALUE` for each value."""
    return [f"{option}={key}={_toml(value)}" for key, value in (values or {}).items()]


def options(**values: object) -> list[str]:
    """Return an option for each value that is neither None nor False."""
    present = {
        name.replace("_", "-"): value for name, value in values.items() if value is not None and value is not False
    }
    return [f"--{name}" if value is True else f"--{name}={value}" for name, value in present.items()]


def trust_option(trust_code: bool | None) -> list[str]:
    return [] if trust_code is None else ["--trust-code" if trust_code else "--no-trust-code"]


def _toml(value: object) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml(str(key))} = {_toml(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, Iterable) and not isinstance(value, str):
        return f"[{', '.join(map(_toml, value))}]"
    return json.dumps("none" if value is None else value, ensure_ascii=False, default=str)
