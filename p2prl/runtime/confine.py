"""Drops the privileges of a process that handles untrusted input: its file access and its system calls.

The restrictions are permanent, and child processes inherit them.

Landlock (Linux 5.13 and later) limits files, seccomp the calls. Where a kernel has only one of them, that one works; other
systems have neither. `lacks` says so for `p2prl doctor`.
"""

import ctypes
import json
import os
import resource
import signal
import struct
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.errors import ConfigError
from p2prl.runtime.seccomp import ESCAPES, FILE_METADATA, filter_program, number_of

# Bits of LANDLOCK_ACCESS_FS. RUN includes reading; CHANGE is all but running files and making devices.
READ = 0b1100
RUN = 0b1101
CHANGE = 0xF7BE
_FILE_RIGHTS = 0xC007  # what a rule for a single file may allow
_NUM_RIGHTS = (0, 13, 14, 15, 15, 16)  # by Landlock's version; the last one counts for later versions too
_RESOLVE_UNIX = 1 << 16  # reaching the Unix sockets of processes outside the confinement
_RESOLVE_UNIX_FROM = 9  # the first version of Landlock that can refuse it
_SCOPE_FLAGS = 0b11  # LANDLOCK_SCOPE: no signals to other processes, no abstract sockets of theirs
_CREATE_RULESET = 444  # this and the next two are Landlock's system call numbers
_ADD_RULE = 445
_RESTRICT_SELF = 446
_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_GET_ACTION_AVAIL = 2
_ALL_THREADS = 1
_CAPABILITIES_V3 = 0x20080522
_KEPT_CAPABILITIES = 1 << 1 | 1 << 2 | 1 << 10  # DAC_OVERRIDE, DAC_READ_SEARCH, NET_BIND_SERVICE
_LAUNCH = "import sys; sys.path.append(sys.argv.pop(1)); from p2prl.runtime import confine; confine.launch()"


def lacks() -> str:
    """Return what this system lacks to confine processes, "" if it has all."""
    if not sys.platform.startswith("linux"):
        return "Landlock and seccomp, which only Linux has"
    try:
        _call(number_of("seccomp", os.uname().machine), _GET_ACTION_AVAIL, 0, bytes(4))
    except (ConfigError, OSError) as error:
        return f"a filter of system calls ({error})"
    return "" if _landlock_version() else "Landlock, which Linux has since 5.13 where it is switched on"


def system_files() -> dict[str, int]:
    """Return the rights that most programs need: settings, time zones, facts about the machine."""
    settings = ["/etc"]
    if os.geteuid() == 0:  # root could read the secrets in /etc
        # World-readable files.
        public = [entry.path for entry in os.scandir("/etc") if entry.is_file() and entry.stat().st_mode & 0o004]
        settings = [
            *public,
            "/etc/ssl/certs",
            "/etc/ssl/openssl.cnf",
            "/etc/pki/tls",
            "/etc/ld.so.conf.d",
            "/etc/fonts",
        ]
    # A file that is replaced, as resolv.conf is in each new network, needs a rule for its folder.
    resolver = os.path.dirname(os.path.realpath("/etc/resolv.conf"))
    readable = [*settings, *([] if resolver == "/etc" else [resolver]), "/proc", "/sys", "/usr/share"]
    devices = [f"/dev/{name}" for name in ("random", "urandom", "zero")]
    return dict.fromkeys([*readable, *devices], READ) | {"/dev/null": CHANGE}


def socket_calls(*, network: bool, has_gpu: bool = False) -> set[str]:
    """Return the calls to refuse so that a process reaches no other program's Unix socket, and the network only if allowed.

    A recent Landlock tells the process's own sockets from others (`restrict`). Before that, it must do without both.
    """
    refused = {"datagram_pair"} if network else {"datagram_pair", "datagram_socket", "network_socket"}
    if not sys.platform.startswith("linux") or _landlock_version() >= _RESOLVE_UNIX_FROM:
        return refused
    if not network:
        return refused | {"connect"}
    return refused if has_gpu else refused | {"unix_socket"}  # CUDA does not start without a Unix socket


def restrict(
    rights: Mapping[str, int], refused: Iterable[str], path_at: int = 0, *, local_sockets: bool = True
) -> None:
    """Limit this process to `rights` (access bits by path, applied recursively), and deny the `refused` system calls.

    Call it while the process has one thread. Paths that don't exist are skipped. With `path_at`, execve is allowed only
    if its path argument is at that memory address. Without `local_sockets`, `refused` must include `socket_calls`.
    """
    if not sys.platform.startswith("linux"):
        return
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a memory dump would hold keys
    _libc().prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _drop_capabilities()
    if _landlock_version():
        _restrict_files(rights, local_sockets)
    refuse_calls(refused, path_at)


def refuse_calls(refused: Iterable[str], path_at: int = 0) -> None:
    """Refuse system calls to all threads of this process, after `restrict`."""
    if not sys.platform.startswith("linux"):
        return
    machine = os.uname().machine
    try:
        program = filter_program(machine, refused, path_at)
        instructions = ctypes.create_string_buffer(program, len(program))
        descriptor = struct.pack("@HP", len(program) // 8, ctypes.addressof(instructions))  # struct sock_fprog
        _call(number_of("seccomp", machine), _SET_MODE_FILTER, _ALL_THREADS, descriptor)
    except ConfigError, OSError:
        return  # some containers allow no filters; `lacks` says so


def _drop_capabilities() -> None:
    """Drop all capabilities except file access, which Landlock limits, and binding ports below 1024."""
    header = struct.pack("=Ii", _CAPABILITIES_V3, 0)
    sets = ctypes.create_string_buffer(24)
    _libc().capget(header, sets)
    effective, permitted, *_ = struct.unpack("=6I", sets.raw)
    _libc().capset(
        header, struct.pack("=6I", effective & _KEPT_CAPABILITIES, permitted & _KEPT_CAPABILITIES, 0, 0, 0, 0)
    )


def _restrict_files(rights: Mapping[str, int], local_sockets: bool) -> None:
    version = _landlock_version()
    handled = (1 << _NUM_RIGHTS[min(version, len(_NUM_RIGHTS) - 1)]) - 1  # all rights that this kernel knows
    if not local_sockets and version >= _RESOLVE_UNIX_FROM:
        handled |= _RESOLVE_UNIX
    # A struct landlock_ruleset_attr: file rights, network rights, scopes. Scopes exist from version 6 on.
    attributes = struct.pack("=QQQ", handled, 0, _SCOPE_FLAGS)[: 24 if version >= 6 else 8]
    rules = _call(_CREATE_RULESET, attributes, len(attributes), 0)
    for path, wanted in rights.items():
        try:
            file = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except OSError:
            continue
        allowed = wanted & handled & (handled if os.path.isdir(path) else _FILE_RIGHTS)
        _call(_ADD_RULE, rules, 1, struct.pack("=Qi", allowed, file), 0)  # 1: LANDLOCK_RULE_PATH_BENEATH
        os.close(file)
    _call(_RESTRICT_SELF, rules, 0)
    os.close(rules)


def _landlock_version() -> int:
    """Return 0 where the kernel, or the container around us, has no Landlock."""
    try:
        return _call(_CREATE_RULESET, None, 0, 1)  # 1: LANDLOCK_CREATE_RULESET_VERSION
    except OSError:
        return 0


def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)


def _call(number: int, *args: bytes | int | None) -> int:
    """Make a system call. Raises OSError."""
    c_args = [ctypes.c_long(arg) if isinstance(arg, int) else ctypes.c_char_p(arg) for arg in args]
    result = _libc().syscall(ctypes.c_long(number), *c_args)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


# -- programs that are not ours ---------------------------------------------------------------------------------------


def launcher(program: Sequence[str], rights: Mapping[str, int]) -> list[str]:
    """Return a command that starts `program` with only these rights. It can write no files and start no programs."""
    if not sys.platform.startswith("linux"):
        return list(program)
    rights_json = json.dumps({**rights, program[0]: RUN})
    return [sys.executable, "-P", "-I", "-S", "-c", _LAUNCH, str(Path(__file__).parents[2]), rights_json, *program]


def launch() -> None:
    """Confine this process and exec the program in its arguments, with only the GO* environment variables."""
    rights = json.loads(sys.argv[1])
    program = [os.fsencode(arg) for arg in sys.argv[2:]]
    # Settings of the Go runtime, for libp2p's daemon.
    environ = [os.fsencode(f"{name}={value}") for name, value in os.environ.items() if name.startswith("GO")]
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the program would inherit that
    os.setpgid(0, 0)  # out of the terminal's reach: after Ctrl-C or a hang-up, the node still has work to send
    half_of_ram = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2
    for rlimit, limit in ((resource.RLIMIT_FSIZE, 0), (resource.RLIMIT_DATA, half_of_ram)):
        resource.setrlimit(rlimit, (limit, limit))
    path = ctypes.create_string_buffer(program[0])
    restrict(rights, ESCAPES | FILE_METADATA | {"execveat", "memfd_create"}, ctypes.addressof(path))
    _libc().execve(path, *((ctypes.c_char_p * (len(texts) + 1))(*texts, None) for texts in (program, environ)))
    raise SystemExit(f"can't start {sys.argv[2]}: {os.strerror(ctypes.get_errno())}")
