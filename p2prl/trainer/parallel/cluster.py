"""A trainer on several machines of one owner, as torchrun starts it. No torch here.

torchrun runs `p2prl run` on each machine, once for each GPU. Rank 0 is the node. The other ranks retry connecting to it
until its trainer listens, compute with that trainer until it exits, and then reconnect. When the node stops, it tells them
to exit.

If one process exits or its machine is lost, all restart. Nothing is encrypted or authenticated, including torch's own
connections, so this is only for a trusted network.
"""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress

import msgspec

from p2prl.errors import LearnerError
from p2prl.pipes import BlockingPipe
from p2prl.planning.resources import torchrun_world_size
from p2prl.trainer.protocol import Stop

GATHER_S = 120.0  # The other ranks must connect within this time, once the trainer listens.
DISMISS_S = 10.0
RETRY_S = 0.5  # A rank waits this long between two attempts to connect.
OVER = 64  # A rank that was told to stop exits with this code.
_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}  # These options detect a dead machine after 25 s.


class Cluster(msgspec.Struct, frozen=True):
    """This process's position under torchrun: its rank (`number`), the world `size`, and its local rank (`gpu`)."""

    number: int
    size: int
    gpu: int
    host: str  # Rank 0 runs on this host.
    port: int

    def accept_ranks(self) -> list[socket.socket]:
        """Return a connection to each other process. Raises LearnerError when one does not come."""
        connections = list(self._accept_all(GATHER_S))
        if len(connections) + 1 < self.size:
            for connection in connections:
                connection.close()
            missing = self.size - 1 - len(connections)
            raise LearnerError(f"{missing} of {self.size} processes are missing: is torchrun at work on every machine?")
        return connections

    def dismiss(self) -> None:
        """Tell the other ranks to exit, since the node is stopping."""
        for connection in self._accept_all(DISMISS_S):
            with closing(connection):
                BlockingPipe(connection, Stop).send(Stop())

    def _accept_all(self, timeout_s: float) -> list[socket.socket]:
        connections = list[socket.socket]()
        until = time.monotonic() + timeout_s
        with socket.create_server(("", self.port)) as server, suppress(TimeoutError):
            while len(connections) + 1 < self.size:
                server.settimeout(max(0.01, until - time.monotonic()))
                connections.append(server.accept()[0])
                connections[-1].settimeout(None)
                keep_alive(connections[-1])
        return connections

    def connect(self) -> socket.socket:
        """Connect to rank 0, retrying until it listens."""
        while True:
            try:
                connection = socket.create_connection((self.host, self.port), timeout=10.0)
            except OSError:
                time.sleep(RETRY_S)
                continue
            connection.settimeout(None)
            keep_alive(connection)
            return connection


def find(environ: Mapping[str, str] = os.environ) -> Cluster | None:
    """Read torchrun's environment variables; None if torchrun did not start this process, or started no other."""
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


def join_cluster(cluster: Cluster) -> int:
    """Compute with the first process's learner, each time in a new process, until the node ends."""
    while True:
        with closing(cluster.connect()) as sock:
            command = [sys.executable, "-P", "-m", "p2prl.trainer.process", str(sock.fileno())]
            code = subprocess.call(command, pass_fds=(sock.fileno(),), stdin=subprocess.DEVNULL)
        if code == OVER:
            return 0
        time.sleep(RETRY_S)
