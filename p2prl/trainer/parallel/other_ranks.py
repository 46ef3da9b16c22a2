"""Rank 0's handle on the other processes of a multi-GPU trainer.

If one process exits unexpectedly, all exit and the daemon restarts them, so that no subset continues alone.
"""

import os
import socket
import subprocess
import sys
from contextlib import suppress

import msgspec

from p2prl.errors import LearnerError
from p2prl.pipes import BlockingPipe, PipeClosed, on_hangup
from p2prl.runtime.tempdir import TempFolder
from p2prl.trainer import protocol
from p2prl.trainer.optimiser import PartialStepError
from p2prl.trainer.parallel.cluster import Cluster

EXIT_TIMEOUT_S = 5.0  # A process gets this long to end by itself.


class OtherRanks:
    def __init__(self, setup: protocol.Setup, cluster: Cluster | None) -> None:
        """Start ranks 1 to N-1, or accept those that torchrun started. `setup` is rank 0's."""
        self._folder = TempFolder()
        self._processes: list[subprocess.Popen] = []
        self._is_ending = False
        if cluster is None:
            self.rendezvous = f"{self._folder.name}/rendezvous"  # torch.distributed uses this file as its store.
            sockets = [self._start() for _ in range(1, setup.num_ranks)]
        else:
            with socket.create_server(("", 0)) as free:
                self.rendezvous = f"{cluster.host}:{free.getsockname()[1]}"
            sockets = cluster.accept_ranks()
        self._pipes = [BlockingPipe[protocol.Reply](sock, protocol.Reply) for sock in sockets]
        self._sockets = sockets
        for rank, (pipe, sock) in enumerate(zip(self._pipes, sockets, strict=True), 1):
            pipe.send(msgspec.structs.replace(setup, rank=rank, place=self.rendezvous))
            on_hangup(sock, lambda rank=rank: self._on_rank_exit(rank))

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        with theirs:
            command = [sys.executable, "-P", "-m", "p2prl.trainer.process", str(theirs.fileno())]
            self._processes.append(subprocess.Popen(command, pass_fds=(theirs.fileno(),), stdin=subprocess.DEVNULL))
        return ours

    def wait(self) -> None:
        """Return when all are ready. Raises LearnerError."""
        for reply in self._receive():
            if isinstance(reply, protocol.Failed):
                raise LearnerError(reply.message)

    def send(self, request: protocol.Request) -> None:
        for pipe in self._pipes:
            pipe.send(request)

    def check_replies(self, ours: protocol.Reply) -> None:
        """Raise PartialStepError if another rank failed a request in a way that rank 0 (`ours`) did not."""
        for reply in self._receive():
            if isinstance(reply, protocol.Failed | protocol.UntrainableBatch) and type(reply) is not type(ours):
                raise PartialStepError(f"a GPU failed where the others did not: {reply.message}")

    def shutdown(self) -> None:
        self._is_ending = True
        for sock in self._sockets:
            with suppress(OSError):  # The other rank may be gone.
                sock.shutdown(socket.SHUT_RDWR)  # Closing alone has no effect while `on_hangup` waits.
            sock.close()
        for process in self._processes:
            try:
                process.wait(EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._folder.cleanup()

    def _receive(self) -> list[protocol.Reply]:
        try:
            return [pipe.receive() for pipe in self._pipes]
        except PipeClosed:
            raise PartialStepError("the process for another GPU ended") from None

    def _on_rank_exit(self, rank: int) -> None:
        if not self._is_ending:
            print(f"the trainer's process for GPU {rank} ended, so the others end too", file=sys.stderr, flush=True)
            os._exit(1)  # Rank 0 may be blocked in a collective; the daemon ends the rest.
