"""Limits of confined processes, tried for real in processes that are started as p2pd and environments are."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2prl.runtime import confine

pytestmark = pytest.mark.needs("confinement")
PROBE = """
import ctypes, os, signal, socket, subprocess, sys
secret, own, parent = sys.argv[1:]
libc = ctypes.CDLL(None, use_errno=True)
def call(name, *args):
    if getattr(libc, name)(*args) < 0:
        raise OSError(ctypes.get_errno(), name)
attempts = {
    "read a file": lambda: open(secret).read(),
    "list a folder": lambda: os.listdir(os.path.dirname(secret)),
    "write a file": lambda: open(secret, "w"),
    "make a file": lambda: open(secret + ".new", "w"),
    "remove a file": lambda: os.remove(secret),
    "read another process": lambda: open(f"/proc/{parent}/environ").read(),
    "trace it": lambda: call("ptrace", 16, int(parent), 0, 0),
    "signal it": lambda: os.kill(int(parent), signal.SIGCONT),
    "mount": lambda: call("mount", None, b"/", None, 1 << 18, None),
    "make a namespace": lambda: call("unshare", 0x10000000),
    "run a program": lambda: subprocess.run(["/bin/true"]),
    "read its own folder": lambda: os.listdir(own),
    "make a file there": lambda: open(own + "/new", "w"),
    "use the network": lambda: socket.create_server(("127.0.0.1", 0)).close(),
    "find hosts": lambda: socket.getaddrinfo("localhost", 80),
}
for name, attempt in attempts.items():
    try:
        attempt()
        print(name)
    except OSError:
        pass
"""


@pytest.fixture
def places(tmp_path: Path) -> list[str]:
    """A file of the user, and the process's own folder."""
    (tmp_path / "own").mkdir()
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "id_ed25519").write_text("a key")
    return [str(tmp_path / ".ssh" / "id_ed25519"), str(tmp_path / "own"), str(os.getpid())]


def done(command: list[str]) -> set[str]:
    """Return what the probe could do."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return set(result.stdout.splitlines())


def python_rights(own: str) -> dict[str, int]:
    programs = (sys.prefix, sys.base_prefix, "/usr", "/lib", "/lib64")
    return confine.system_files() | dict.fromkeys(programs, confine.RUN) | {own: confine.CHANGE}


def test_the_probe_can_do_everything_when_it_is_not_confined(places: list[str]) -> None:
    found = done([sys.executable, "-P", "-c", PROBE, *places])
    assert {"read a file", "make a file", "remove a file", "signal it", "run a program"} <= found


def test_a_launched_program_reaches_the_network_and_its_own_folder_alone(places: list[str]) -> None:
    command = confine.launcher([sys.executable, "-P", "-c", PROBE, *places], python_rights(places[1]))
    assert done(command) == {"read its own folder", "make a file there", "use the network", "find hosts"}
    assert Path(places[0]).read_text() == "a key"


def test_a_launched_program_sees_no_secrets_in_its_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("SOME_TOKEN", "secret")
    monkeypatch.setenv("GOLOG_LOG_LEVEL", "error")
    program = [sys.executable, "-P", "-c", "import os; print(*os.environ)"]
    assert done(confine.launcher(program, python_rights(str(tmp_path)))) <= {
        "GOLOG_LOG_LEVEL",
        "GOLOG_LOG_LEVEL LC_CTYPE",
    }


def test_a_launched_program_gets_no_signals_from_the_terminal(tmp_path: Path) -> None:
    program = [sys.executable, "-P", "-c", "import os; print(os.getpgrp() == os.getpid())"]
    assert done(confine.launcher(program, python_rights(str(tmp_path)))) == {"True"}


def test_a_launched_program_can_not_fill_the_disk_or_the_memory(tmp_path: Path) -> None:
    half = psutil.virtual_memory().total // 2
    program = f"try:\n bytearray({half})\nexcept MemoryError:\n print('no memory')\n"
    program += f"try:\n open('{tmp_path}/new', 'wb', 0).write(b'x')\nexcept OSError:\n print('no file')"
    rights = python_rights(str(tmp_path))
    assert done(confine.launcher([sys.executable, "-P", "-c", program], rights)) == {"no memory", "no file"}


def test_a_program_that_is_missing_is_named() -> None:
    result = subprocess.run(confine.launcher(["/no/p2pd"], {}), capture_output=True, text=True, check=False)
    assert result.returncode == 1 and "can't start /no/p2pd: No such file" in result.stderr


def test_elsewhere_than_on_linux_programs_start_as_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert confine.launcher(["p2pd", "-id=x"], {}) == ["p2pd", "-id=x"]
    confine.restrict({}, ["execve"])
    confine.refuse_calls(["execve"])
    assert "only Linux has" in confine.lacks() and subprocess.run(["true"], check=False).returncode == 0
