"""Run a model's Python program in isolation, with bubblewrap.

The program sees the interpreter and its libraries, read-only, and an empty /tmp in memory; no network, /proc, home,
other user or environment variable. It can start no process and no thread. CPU time, memory, files and output are
limited, and after `wall_s` the kernel ends it together with bubblewrap. Linux only.

The same program gives the same output on every node, as far as Python allows: hashes and process ids are fixed,
unseeded generators start alike, clocks start at one moment and advance by a microsecond with each read, and sleeping
only advances them. Addresses still differ (`id`, the order of a set of plain objects), and so does how far a program
gets within its limits. Then a completion may earn another reward elsewhere, and its group is refused there.
"""

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2prl.errors import ConfigError
from p2prl.runtime.children import describe_exit_code
from p2prl.runtime.memory_files import create_descriptor
from p2prl.runtime.seccomp import ALL_BUT_COMPUTING, filter_program

MAX_OUTPUT_BYTES = 2**20
TRIAL = "print(6 * 7)"
_PYTHON = os.path.realpath(sys.executable)  # in a virtual environment sys.executable is a link
# Runs before the program, which can't raise a hard limit. SIGXCPU comes a second before the processor's hard limit.
_PRELUDE = """
import resource as _r, sys as _s
for _what, _most in ((_r.RLIMIT_CPU, {cpu_s}), (_r.RLIMIT_AS, {memory_bytes}), (_r.RLIMIT_FSIZE, {file_bytes}),
                     (_r.RLIMIT_NOFILE, 64), (_r.RLIMIT_CORE, 0)):
    _r.setrlimit(_what, (_most, _most + (_what == _r.RLIMIT_CPU)))
_s.setrecursionlimit(5000)
del _r, _s, _what, _most
"""
# Makes random numbers and clocks the same in every run.
_DETERMINISM = """
def _same():
    import _random, posix, sys, time
    base, kept = _random.Random, _random.Random(0)
    class Random(base):
        def __new__(cls, *args):
            return super().__new__(cls, 0)
        def seed(self, a=None):
            super().seed(0 if a is None else a)
    _random.Random = Random
    def urandom(size, flags=0):
        return kept.getrandbits(8 * size).to_bytes(size, "little") if size else b""
    for module in (posix, sys.modules.get("os", posix)):
        module.urandom = module.getrandom = urandom
    now = 1_700_000_000 * 10**9
    def ns(*clock):
        nonlocal now
        now += 1000
        return now
    def seconds(*clock):
        return ns() / 10**9
    def sleep(length):
        nonlocal now
        if length < 0:
            raise ValueError("sleep length must be non-negative")
        now += int(length * 10**9)
    time.sleep = sleep
    for name in ("time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime"):
        setattr(time, name, seconds)
        setattr(time, name + "_ns", ns)
    def of_now(told):
        return lambda at=None: told(seconds() if at is None else at)
    gmtime, asctime, strftime = of_now(time.gmtime), time.asctime, time.strftime
    time.gmtime, time.localtime, time.ctime = gmtime, of_now(time.localtime), of_now(time.ctime)
    time.asctime = lambda at=None: asctime(gmtime() if at is None else at)
    time.strftime = lambda form, at=None: strftime(form, gmtime() if at is None else at)
    sys.modules["_datetime"] = None  # written in C, it asks the system; the one in Python asks `time`
_same()
del _same
"""


class SandboxLimits(msgspec.Struct, frozen=True):
    wall_s: float = 4.0
    cpu_s: int = 2
    memory_bytes: int = 512 * 2**20
    file_bytes: int = MAX_OUTPUT_BYTES  # of the output too, which is a file


class Outcome(msgspec.Struct, frozen=True):
    """`trouble` says why it failed, and is empty if the program ended by itself with exit code 0."""

    output: bytes
    trouble: str = ""


# Set by `sandbox_runner` in a process that can't start bubblewrap itself.
run_outside: Callable[[str, bytes], Outcome] | None = None


class Sandbox:
    def __init__(self, limits: SandboxLimits | None = None) -> None:
        """Raises ConfigError if bubblewrap is missing, or the kernel doesn't let it work."""
        self._limits = limits or SandboxLimits()
        if not sys.platform.startswith("linux"):
            raise ConfigError("running programs needs bubblewrap, which only Linux has; take a recipe that runs none")
        if shutil.which("bwrap") is None:
            raise ConfigError(
                "running programs needs bubblewrap, which is not here; install it with: apt-get install bubblewrap"
            )
        trial = self.run(TRIAL, b"")
        if trial.output.strip() != b"42":
            raise ConfigError(
                f"bubblewrap can't isolate programs here ({trial.trouble or 'no output'}); the kernel must allow user "
                "namespaces. On Ubuntu 24.04 and later, AppArmor forbids them until an administrator gives bwrap a "
                "profile: see docs/troubleshooting.md. Or take a recipe that runs no code"
            )

    def run(self, program: str, stdin: bytes) -> Outcome:
        return run_outside(program, stdin) if run_outside else run_program(program, stdin, self._limits)


def run_program(program: str, stdin: bytes, limits: SandboxLimits = SandboxLimits()) -> Outcome:
    prelude = _PRELUDE.format(**{name: getattr(limits, name) for name in limits.__struct_fields__}) + _DETERMINISM
    with _memory_file(filter_program(platform.machine(), ALL_BUT_COMPUTING)) as rules, _memory_file() as output:
        # Not -I, which ignores PYTHONHASHSEED: the order of a set must be the same on every machine.
        command = [*_bubblewrap(rules.fileno()), "--", _PYTHON, "-P", "-s", "-S", "-B", "-c", prelude + program]
        # A model's program could write without end.
        errors = subprocess.PIPE if program == TRIAL else subprocess.DEVNULL
        try:
            ended = subprocess.run(
                command, input=stdin, stdout=output, stderr=errors, timeout=limits.wall_s, check=False,
                env={}, pass_fds=(rules.fileno(),), start_new_session=True,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            return Outcome(b"", f"it ran longer than {limits.wall_s:g} s")
        output.seek(0)
        written = output.read()
    code = ended.returncode
    if code == 0:
        return Outcome(written)
    if ended.stderr:
        return Outcome(b"", ended.stderr.decode(errors="replace").strip()[-300:])
    if len(written) >= limits.file_bytes:
        return Outcome(b"", f"it wrote more than {limits.file_bytes} bytes")
    if code > 128:  # bubblewrap's way to report a signal
        code = 128 - code
    return Outcome(b"", f"it was {describe_exit_code(code)}" if code < 0 else f"it ended with exit code {code}")


def _memory_file(content: bytes = b"") -> BinaryIO:
    file = os.fdopen(create_descriptor(), "w+b", buffering=0)
    file.write(content)
    file.seek(0)
    return file


def _bubblewrap(rules: int) -> list[str]:
    """Return bubblewrap's command line, to run as the user nobody (65534). `rules`: the seccomp filter's descriptor."""
    command = ["bwrap", "--unshare-all", "--unshare-user", "--disable-userns", "--die-with-parent", "--new-session"]
    command += ["--cap-drop", "ALL", "--uid", "65534", "--gid", "65534", "--hostname", "sandbox", "--clearenv"]
    for path in _readable():
        if path.is_symlink():
            command += ["--symlink", os.readlink(path), str(path)]
        elif path.exists():
            command += ["--ro-bind", str(path), str(path)]
    command += ["--dev-bind", "/dev/null", "/dev/null", "--size", str(16 * 2**20), "--tmpfs", "/tmp", "--chdir", "/tmp"]
    for name, value in (("PATH", "/nowhere"), ("PYTHONHASHSEED", "0"), ("LC_ALL", "C.UTF-8")):
        command += ["--setenv", name, value]
    return [*command, "--remount-ro", "/", "--seccomp", str(rules)]


def _readable() -> list[Path]:
    """Return the folders of the C library and of this Python."""
    # uv and pyenv may reach a Python through a link, but the interpreter looks for its library beside its real path.
    base = {"base": sys.base_prefix, "platbase": sys.base_exec_prefix}
    libraries = [Path("/lib"), Path("/lib64"), Path("/usr/lib"), Path("/usr/lib64")]
    own = {Path(_PYTHON)} | {Path(sysconfig.get_path(name, vars=base)).resolve() for name in ("stdlib", "platstdlib")}
    shared = sysconfig.get_config_var("LIBDIR"), sysconfig.get_config_var("INSTSONAME")
    if all(shared) and (library := Path(*shared)).exists():
        own.add(library)
    return [*libraries, *sorted(path for path in own if not str(path).startswith(("/usr/lib/", "/usr/lib64/")))]
