"""Starts engine and trainer processes quickly, by forking a server that has already imported torch and transformers.

Those imports cost each child five CPU seconds. Nodes on one machine, as in a demo, can share a `ForkServer`, which they
find through an environment variable. Without one, a node spawns its children normally.

The server has one thread and runs no tensor operations, so a forked child behaves like a spawned one. It is used only on
Linux without a GPU, since forking is unsafe elsewhere. It exits with its owner, and the children with their daemons.
"""

import asyncio
import ctypes
import gc
import os
import pkgutil
import runpy
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from setproctitle import getproctitle, setproctitle

from p2prl.runtime.accelerator import gpus
from p2prl.runtime.tempdir import TempFolder

SOCKET = "_P2PRL_WARM_START"  # environment variable with the socket's path; P2PRL_* is reserved for user settings
MODULES = frozenset({"p2prl.rollout.engine_process", "p2prl.trainer.process"})
PRELOADED = (
    "p2prl.trainer.trainer",
    "p2prl.rollout.transformers_engine",
    "transformers:AutoModelForCausalLM",
    "transformers:AutoTokenizer",
    "transformers:LlamaForCausalLM",
)
MAX_REQUEST_BYTES = 2**17
REQUEST_TIMEOUT_S = 5.0  # once a node has connected
PIDFD_OPEN = 434  # the system call, on x86-64 and ARM
MALLOPT = {"MALLOC_MMAP_THRESHOLD_": -3, "MALLOC_TRIM_THRESHOLD_": -1}  # numbers of these settings for `mallopt`


class ForkRequest(msgspec.Struct):
    """The module to run in a new child. The descriptors of its pipe and its output file are sent alongside."""

    module: str
    args: Sequence[str]
    environ: Mapping[str, str]
    folder: str
    daemon: int  # the requester's pid, shown in the child's process title
    replies_on_stdout: bool = False  # the pipe becomes the child's stdout, and is none of its arguments


class ForkServer:
    """Runs a fork server for this process's descendants until `close`. Does nothing on unsupported systems."""

    def __init__(self) -> None:
        self._folder: TempFolder | None = None
        if not sys.platform.startswith("linux") or SOCKET in os.environ or gpus():
            return
        self._folder = TempFolder()  # for the socket
        path = f"{self._folder.name}/socket"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(path)
            listener.listen(128)  # requests queue here while the server imports torch
            ours, self._keepalive_fd = os.pipe()  # the server exits when this pipe closes
            command = [sys.executable, "-P", "-m", __name__, str(listener.fileno()), str(ours)]
            self._process = subprocess.Popen(
                command, pass_fds=(listener.fileno(), ours), stdin=subprocess.DEVNULL, start_new_session=True
            )
            os.close(ours)
        os.environ[SOCKET] = path

    def close(self) -> None:
        if self._folder is not None:
            del os.environ[SOCKET]
            os.close(self._keepalive_fd)
            self._process.terminate()  # it may be loading torch still
            self._process.wait()
            self._folder.cleanup()
            self._folder = None


class Forked:
    """A child that was forked by a `ForkServer`, with the same methods as `asyncio.subprocess.Process`."""

    def __init__(self, pid: int, connection: socket.socket) -> None:
        self.pid = pid
        self._connection = connection
        self.returncode: int | None = None
        loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[int] = loop.create_future()
        loop.add_reader(connection, self._read)

    def _read(self) -> None:
        code = self._connection.recv(8)  # empty if the fork server has exited too
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()
        self.returncode = int.from_bytes(code, signed=True) if code else -signal.SIGKILL
        self._ended.set_result(self.returncode)

    async def wait(self) -> int:
        return await asyncio.shield(self._ended)

    def kill(self) -> None:
        if self.returncode is None:
            os.kill(self.pid, signal.SIGKILL)


async def fork(
    path: str,
    module: str,
    args: Sequence[str],
    environ: Mapping[str, str],
    files: Sequence[int],
    *,
    replies_on_stdout: bool = False,
) -> Forked:
    """Start a child that inherits `files`: the descriptors of its pipe and of its output. Raises OSError."""
    loop = asyncio.get_running_loop()
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, path)
        request = msgspec.msgpack.encode(
            ForkRequest(
                module=module,
                args=args,
                environ=environ,
                folder=str(Path.cwd()),
                daemon=os.getpid(),
                replies_on_stdout=replies_on_stdout,
            )
        )
        socket.send_fds(connection, [request], files)
        pid = int.from_bytes(await loop.sock_recv(connection, 8))
        if not pid:
            raise ConnectionResetError("the process that starts children has ended")
    except BaseException:  # a cancellation too: the connection must not leak
        connection.close()
        raise
    return Forked(pid, connection)


async def output_of(path: str, module: str, args: Sequence[str], stderr: int | None) -> bytes:
    """Run a module in a forked child, and return what it prints. Raises OSError."""
    with tempfile.TemporaryFile() as output:
        child = await fork(path, module, args, dict(os.environ), (output.fileno(), stderr or 2), replies_on_stdout=True)
        try:
            await child.wait()
        finally:
            child.kill()
        output.seek(0)
        return output.read()


# -- in the process that forks ------------------------------------------------------------------------------------------


def serve(listener: socket.socket, owner: int) -> tuple[ForkRequest, list[int]] | None:
    """Fork a child for each request.

    Returns the request and its descriptors in the child, and None in the server when the pipe `owner` closes.
    """
    children: dict[int, tuple[int, socket.socket]] = {}  # pid and connection, by pidfd
    with selectors.DefaultSelector() as selector:
        selector.register(listener, selectors.EVENT_READ)
        selector.register(owner, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                if key.fd == owner:
                    return None
                if key.fd in children:
                    pid, connection = children.pop(key.fd)
                    selector.unregister(key.fd)
                    os.close(key.fd)
                    _send_int(connection, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                    connection.close()
                elif accepted := _accept(listener):
                    connection, request, files = accepted
                    if (pid := os.fork()) == 0:
                        for descriptor, (_, others) in children.items():
                            os.close(descriptor)
                            others.close()
                        connection.detach()  # stays open as long as this process lives: see `Forked`
                        return request, files
                    for file in files:
                        os.close(file)
                    _send_int(connection, pid)
                    children[descriptor := _pidfd_open(pid)] = pid, connection
                    selector.register(descriptor, selectors.EVENT_READ)


def _pidfd_open(pid: int) -> int:
    """The Pythons of conda and uv are built against an old glibc, and lack `os.pidfd_open`."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


def _accept(listener: socket.socket) -> tuple[socket.socket, ForkRequest, list[int]] | None:
    """Accept a connection and read its request; None if the node disconnects or times out."""
    connection, _ = listener.accept()
    connection.settimeout(REQUEST_TIMEOUT_S)
    try:
        data, files, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 2)
        return connection, msgspec.msgpack.decode(data, type=ForkRequest), list(files)
    except OSError, msgspec.MsgspecError:
        connection.close()
        return None


def _send_int(connection: socket.socket, number: int) -> None:
    try:
        connection.send(number.to_bytes(8, signed=True))
    except OSError:
        pass  # the daemon has ended


def become(request: ForkRequest, files: Sequence[int]) -> None:
    """Set up the forked child's session, environment and output, then run the requested module."""
    import torch

    pipe, output = files
    os.setsid()
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.environ)
    tempfile.tempdir = None  # may be another one now
    os.dup2(pipe if request.replies_on_stdout else output, 1)
    os.dup2(output, 2)
    os.close(output)
    # The server's streams remember whether their old files could seek. Like those, the new ones must stay open when the
    # module replaces them.
    for number, name in enumerate(("stdout", "stderr"), 1):
        stream = os.fdopen(number, "w", buffering=1, errors="backslashreplace", closefd=False)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    for name, option in MALLOPT.items():
        if name in request.environ:
            ctypes.CDLL(None).mallopt(option, int(request.environ[name]))
    torch.set_num_threads(int(request.environ.get("OMP_NUM_THREADS", "1")))
    sys.argv = [request.module, *(() if request.replies_on_stdout else (str(pipe),)), *request.args]
    title = f"{sys.executable} -P -m {request.module} {pipe} of {request.daemon}"
    setproctitle(title)
    runpy.run_module(request.module, run_name="__main__", alter_sys=True)


def main() -> None:
    listener = socket.socket(fileno=int(sys.argv[1]))
    owner = int(sys.argv[2])
    getproctitle()  # setproctitle must locate argv before the environment is replaced
    os.environ["TQDM_DISABLE"] = "1"  # read at its import
    # Importing torch creates this folder, which would otherwise stay in the temporary directory.
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", os.path.dirname(listener.getsockname()))
    gc.disable()  # it would walk the imported objects again and again
    for name in PRELOADED:
        pkgutil.resolve_name(name)
    gc.freeze()  # else each child copies the pages of all these objects
    gc.enable()
    with listener:
        child_request = serve(listener, owner)
        os.close(owner)
    if child_request:
        become(*child_request)


if __name__ == "__main__":
    main()
