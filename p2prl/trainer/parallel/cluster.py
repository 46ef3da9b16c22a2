"""A trainer on several machines of one owner, as torchrun starts it. No torch here.

torchrun runs `p2prl run` on each machine, once for each GPU. The first one is the node. The others knock at its machine
until its learner opens, compute with it until it ends, and knock again. At its end the node sends them home.

Invariant: when a process ends, or its machine is gone, all end and begin again. Nothing is encrypted or asks for a password,
torch's own connections included: this is for a network that its owner trusts.
"""

import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress

import msgspec

from p2prl.errors import LearnerError
from p2prl.pipes import BlockingPipe
from p2prl.planning.resources import torchrun_world_size
from p2prl.trainer.protocol import Stop

GATHER_S = 120.0  # for the others to knock, once the learner opens
DISMISS_S = 10.0
KNOCK_S = 0.5  # between two knocks
OVER = 64  # exit code of a process that was sent home
_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}  # a machine without power is missed after 25 s


class Cluster(msgspec.Struct, frozen=True):
    """`number`: of this process among `size`. `gpu`: the one of its machine that it uses."""

    number: int
    size: int
    gpu: int
    host: str  # of the first process
    port: int

    def gather(self) -> list[socket.socket]:
        """Return a connection to each other process. Raises LearnerError when one does not come."""
        found = list(self._open(GATHER_S))
        if len(found) + 1 < self.size:
            for each in found:
                each.close()
            missing = self.size - 1 - len(found)
            raise LearnerError(f"{missing} of {self.size} processes are missing: is torchrun at work on every machine?")
        return found

    def dismiss(self) -> None:
        """Send the other processes home, since the node ends."""
        for each in self._open(DISMISS_S):
            with closing(each):
                BlockingPipe(each, Stop).send(Stop())

    def _open(self, patience_s: float) -> "list[socket.socket]":
        found = list[socket.socket]()
        until = time.monotonic() + patience_s
        with socket.create_server(("", self.port)) as door, suppress(TimeoutError):
            while len(found) + 1 < self.size:
                door.settimeout(max(0.01, until - time.monotonic()))
                found.append(door.accept()[0])
                found[-1].settimeout(None)
                keep_alive(found[-1])
        return found

    def knock(self) -> socket.socket:
        """Return a connection to the first process, once it opens."""
        while True:
            try:
                found = socket.create_connection((self.host, self.port), timeout=10.0)
            except OSError:
                time.sleep(KNOCK_S)
                continue
            found.settimeout(None)
            keep_alive(found)
            return found


def find(environ: Mapping[str, str] = os.environ) -> Cluster | None:
    """Return what torchrun says of this process; None where it did not start it, or starts no other."""
    size = torchrun_world_size(environ)
    if size == 1:
        return None
    port = int(environ["MASTER_PORT"]) + 1
    return Cluster(int(environ["RANK"]), size, int(environ["LOCAL_RANK"]), environ["MASTER_ADDR"], port)


def keep_alive(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _ALIVE.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def on_hangup(sock: socket.socket, act: Callable[[], None]) -> None:
    """Call `act` in a thread when the other end of a socket is gone."""
    waiter = select.poll()
    waiter.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))

    def wait() -> None:
        waiter.poll()
        act()

    threading.Thread(target=wait, daemon=True).start()


def join_cluster(cluster: Cluster) -> int:
    """Compute with the first process's learner, each time in a new process, until the node ends."""
    while True:
        with closing(cluster.knock()) as sock:
            command = [sys.executable, "-P", "-m", "p2prl.trainer.process", str(sock.fileno())]
            code = subprocess.call(command, pass_fds=(sock.fileno(),), stdin=subprocess.DEVNULL)
        if code == OVER:
            return 0
        time.sleep(KNOCK_S)
