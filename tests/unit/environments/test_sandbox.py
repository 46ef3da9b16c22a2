"""Programs that try to leave the sandbox, for real."""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psutil
import pytest

from p2prl.environments.isolation import sandbox as sandbox_module
from p2prl.environments.isolation import sandbox_runner
from p2prl.environments.isolation.sandbox import MAX_OUTPUT_BYTES, Outcome, Sandbox, SandboxLimits
from p2prl.errors import ConfigError

pytestmark = pytest.mark.needs("bwrap")


def said(sandbox: Sandbox, program: str, reads: bytes = b"") -> str:
    outcome = sandbox.run(program, reads)
    assert outcome.trouble == "", outcome
    return outcome.output.decode().strip()


def refused(sandbox: Sandbox, statement: str) -> str:
    """Return the name of the error that the statement raises."""
    indented = "\n".join("    " + line for line in statement.splitlines())
    return said(
        sandbox, f"try:\n{indented}\n    print('done')\nexcept Exception as error:\n    print(type(error).__name__)"
    )


def test_a_program_computes_and_reads_its_input(sandbox: Sandbox) -> None:
    assert said(sandbox, "import math, json\nprint(int(input()) * 2, math.floor(2.5))", b"21\n") == "42 2"


@pytest.mark.parametrize(
    "statement",
    [
        "import socket; socket.socket()",
        "import os; os.fork()",
        "import subprocess; subprocess.run(['/bin/true'])",
        "import threading; threading.Thread(target=print).start()",
        "open('/etc/passwd')",
        "open('/proc/self/environ')",
        "import os; os.listdir('/home')",
        "open('/escape', 'w')",
        "open('/dev/shm/escape', 'w')",
        "open('/usr/lib/escape', 'w')",
        "import os; os.kill(-1, 9)",
        "open('/tmp/big', 'wb').write(bytes(2 * 2**20))",
        "bytearray(2**30)",
        "import os; os.setuid(0)",
    ],
)
def test_forbidden_statements_raise(sandbox: Sandbox, statement: str) -> None:
    assert refused(sandbox, statement) in (
        "PermissionError", "FileNotFoundError", "OSError", "ProcessLookupError", "RuntimeError", "MemoryError",
    )  # fmt: skip


def test_no_namespace_of_its_own(sandbox: Sandbox) -> None:
    program = "import ctypes\nlibc = ctypes.CDLL(None)\nprint(libc.unshare(0x10000000), libc.mount(0, 0, 0, 0, 0))"
    assert said(sandbox, program) == "-1 -1"


def test_no_files_of_this_project_and_no_surroundings(sandbox: Sandbox) -> None:
    here = __file__
    assert refused(sandbox, f"open({here!r})") == "FileNotFoundError"
    assert said(sandbox, "import os\nprint(sorted(os.environ))") == "['LC_ALL', 'PATH', 'PWD', 'PYTHONHASHSEED']"
    assert said(sandbox, "import os\nprint(os.getuid(), os.listdir('/tmp'))") == "65534 []"


def test_nothing_is_left_for_the_next(sandbox: Sandbox) -> None:
    said(sandbox, "open('/tmp/note', 'w').write('x')")
    assert said(sandbox, "import os\nprint(os.path.exists('/tmp/note'))") == "False"


@pytest.mark.parametrize(
    ("program", "trouble"),
    [
        ("while True: pass", "SIGXCPU"),
        ("while True: print('x' * 10000)", f"it wrote more than {MAX_OUTPUT_BYTES} bytes"),
        ("raise SystemExit(3)", "it ended with exit code 3"),
        ("import os; os.abort()", "SIGABRT"),
    ],
)
def test_a_program_that_fails_is_described(sandbox: Sandbox, program: str, trouble: str) -> None:
    outcome = sandbox.run(program, b"")
    assert outcome.trouble and trouble in outcome.trouble
    assert outcome.output == b""


def test_a_program_that_waits_is_ended(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox, "_limits", SandboxLimits(wall_s=0.5))
    outcome = sandbox.run("import signal; signal.pause()", b"")
    assert outcome == Outcome(b"", "it ran longer than 0.5 s")


def test_where_there_is_no_bubblewrap_a_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ConfigError, match="needs bubblewrap, which is not here; install it with: apt-get"):
        Sandbox()


def test_a_refusal_of_namespaces_is_quoted_with_a_remedy(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    (tmp_path / "bwrap").write_text("#!/bin/sh\necho 'bwrap: setting up uid map: Permission denied' >&2\nexit 1\n")
    (tmp_path / "bwrap").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("os.defpath", str(tmp_path))  # programs start without an environment
    with pytest.raises(ConfigError, match=r"uid map: Permission denied.*AppArmor"):
        Sandbox()


def test_the_order_of_a_set_is_the_same_each_time(sandbox: Sandbox) -> None:
    program = "print(set(map(chr, range(97, 123))))"
    assert said(sandbox, program) == said(sandbox, program)
    assert (
        said(sandbox, "import sys; print(sys.flags.safe_path, sys.flags.no_site, sys.flags.no_user_site)") == "True 1 1"
    )


def test_memory_outside_the_address_space_is_refused(sandbox: Sandbox) -> None:
    program = "import ctypes\nprint(ctypes.CDLL(None).shmget(0, 2**20, 0o1600))"
    assert said(sandbox, program) == "-1"
    assert refused(sandbox, "import socket\nsocket.socketpair()") == "PermissionError"


@contextmanager
def signal_handler(number: int, handler: Callable[..., None]) -> Iterator[None]:
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


def test_a_runner_outside_runs_programs_and_ends_one_when_its_asker_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """As for the environment process, which can't start bubblewrap itself and is interrupted by alarms."""
    monkeypatch.setattr(sandbox_module, "run_outside", None)
    sandbox_runner.start()
    made = Sandbox()
    assert made.run("print(input())", b"7\n").output == b"7\n"

    class GaveUp(BaseException):
        pass

    def interrupt(*_: object) -> None:
        raise GaveUp

    waiting = "import signal\nsignal.pause()  # p2prl-test-program"
    with signal_handler(signal.SIGALRM, interrupt):
        signal.setitimer(signal.ITIMER_REAL, 0.7)
        with pytest.raises(GaveUp):
            made.run(waiting, b"")
    deadline = time.monotonic() + 3.0  # the sandbox would end it 0.3 s later
    while any(
        waiting in part for process in psutil.process_iter(["cmdline"]) for part in process.info["cmdline"] or ()
    ):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert made.run("print(8)", b"").output == b"8\n"
