"""Starts engines and learners in a moment: forks them from a process that has torch and transformers already.

These take each child five seconds of a core. So nodes that share a machine, as in a demo, may share a `ForkServer`; its
socket is in their environment. A node alone starts its children by itself, and so does one whose `ForkServer` is gone.

Invariants: the process has one thread and never computes, so a child can't tell how it began. Only for Linux without a GPU:
elsewhere forked processes can't use all of the system. It ends with its owner, and the children with their daemons.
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
from p2prl.runtime.tempdir import OwnedFolder

SOCKET = "_P2PRL_WARM_START"  # in the environment: the path of the socket. Users set what begins with P2PRL_
MODULES = frozenset({"p2prl.rollout.engine_process", "p2prl.trainer.process"})
LOADED = (
    "p2prl.trainer.trainer",
    "p2prl.rollout.transformers_engine",
    "transformers:AutoModelForCausalLM",
    "transformers:AutoTokenizer",
    "transformers:LlamaForCausalLM",
)
MAX_ORDER_BYTES = 2**17
ORDER_S = 5.0  # timeout for an order, once a node has connected
PIDFD_OPEN = 434  # the system call, on x86-64 and ARM
MALLOPT = {"MALLOC_MMAP_THRESHOLD_": -3, "MALLOC_TRIM_THRESHOLD_": -1}  # numbers of these settings for `mallopt`


class Order(msgspec.Struct):
    """Names what to start. A pipe and the file for the output come with it."""

    module: str
    args: Sequence[str]
    environ: Mapping[str, str]
    folder: str
    daemon: int  # its process id, for people who look at the list of processes


class ForkServer:
    """Offers warm starts to the processes that this one starts, until `close`. Does nothing where they can't be."""

    def __init__(self) -> None:
        self._folder: OwnedFolder | None = None
        if not sys.platform.startswith("linux") or SOCKET in os.environ or gpus():
            return
        self._folder = OwnedFolder()
        path = f"{self._folder.name}/socket"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(path)
            listener.listen(128)  # children that are ordered meanwhile wait for torch here
            ours, self._end = os.pipe()
            command = [sys.executable, "-P", "-m", __name__, str(listener.fileno()), str(ours)]
            self._process = subprocess.Popen(
                command, pass_fds=(listener.fileno(), ours), stdin=subprocess.DEVNULL, start_new_session=True
            )
            os.close(ours)
        os.environ[SOCKET] = path

    def close(self) -> None:
        if self._folder is not None:
            del os.environ[SOCKET]
            os.close(self._end)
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
        code = self._connection.recv(8)  # nothing comes where the process that forked it is gone too
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()
        self.returncode = int.from_bytes(code, signed=True) if code else -signal.SIGKILL
        self._ended.set_result(self.returncode)

    async def wait(self) -> int:
        return await asyncio.shield(self._ended)

    def kill(self) -> None:
        if self.returncode is None:
            os.kill(self.pid, signal.SIGKILL)


async def fork(path: str, module: str, args: Sequence[str], environ: Mapping[str, str], files: Sequence[int]) -> Forked:
    """Start a child that inherits `files`: one that it may use, and one for its output. Raises OSError."""
    loop = asyncio.get_running_loop()
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, path)
        order = msgspec.msgpack.encode(Order(module, args, environ, str(Path.cwd()), os.getpid()))
        socket.send_fds(connection, [order], files)
        pid = int.from_bytes(await loop.sock_recv(connection, 8))
        if not pid:
            raise ConnectionResetError("the process that starts children has ended")
    except BaseException:  # a cancellation too: the connection must not leak
        connection.close()
        raise
    return Forked(pid, connection)


# -- in the process that forks ------------------------------------------------------------------------------------------


def serve(listener: socket.socket, owner: int) -> tuple[Order, list[int]] | None:
    """Fork a child for each order. Returns the order and its files in a child, and None when the owner has ended."""
    children: dict[int, tuple[int, socket.socket]] = {}  # process id and connection, by the descriptor of the process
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
                    _tell(connection, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                    connection.close()
                elif taken := _take(listener):
                    connection, order, files = taken
                    if (pid := os.fork()) == 0:
                        for descriptor, (_, others) in children.items():
                            os.close(descriptor)
                            others.close()
                        connection.detach()  # stays open as long as this process lives: see `Forked`
                        return order, files
                    for file in files:
                        os.close(file)
                    _tell(connection, pid)
                    children[descriptor := _pidfd_open(pid)] = pid, connection
                    selector.register(descriptor, selectors.EVENT_READ)


def _pidfd_open(pid: int) -> int:
    """The Pythons of conda and uv are built against an old glibc, and lack `os.pidfd_open`."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


def _take(listener: socket.socket) -> tuple[socket.socket, Order, list[int]] | None:
    """Return the order of a node that connects; None if it ended or said nothing."""
    connection, _ = listener.accept()
    connection.settimeout(ORDER_S)
    try:
        data, files, _, _ = socket.recv_fds(connection, MAX_ORDER_BYTES, 2)
        return connection, msgspec.msgpack.decode(data, type=Order), list(files)
    except (OSError, msgspec.MsgspecError):
        connection.close()
        return None


def _tell(connection: socket.socket, number: int) -> None:
    try:
        connection.send(number.to_bytes(8, signed=True))
    except OSError:
        pass  # the daemon has ended


def become(order: Order, files: Sequence[int]) -> None:
    """Be the process that `order` asks for."""
    import torch

    pipe, output = files
    os.setsid()
    os.chdir(order.folder)
    os.environ.clear()
    os.environ.update(order.environ)
    tempfile.tempdir = None  # may be another one now
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.close(output)
    for name, option in MALLOPT.items():
        if name in order.environ:
            ctypes.CDLL(None).mallopt(option, int(order.environ[name]))
    torch.set_num_threads(int(order.environ.get("OMP_NUM_THREADS", "1")))
    sys.argv = [order.module, str(pipe), *order.args]
    title = f"{sys.executable} -P -m {order.module} {pipe} of {order.daemon}"
    setproctitle(title)
    runpy.run_module(order.module, run_name="__main__", alter_sys=True)


def main() -> None:
    listener = socket.socket(fileno=int(sys.argv[1]))
    owner = int(sys.argv[2])
    getproctitle()  # finds its place, while the environment is still there
    os.environ["TQDM_DISABLE"] = "1"  # read at its import
    for name in LOADED:
        pkgutil.resolve_name(name)
    gc.freeze()  # else each child copies the pages of all these objects
    with listener:
        found = serve(listener, owner)
        os.close(owner)
    if found:
        become(*found)


if __name__ == "__main__":
    main()
