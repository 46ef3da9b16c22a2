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
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.runtime.tempdir import OwnedFolder
from p2prl.trainer import protocol
from p2prl.trainer.optimiser import HalfStep
from p2prl.trainer.parallel.cluster import Cluster, on_hangup

END_S = 5.0  # for a process to end by itself


class OtherRanks:
    def __init__(self, setup: protocol.Setup, cluster: Cluster | None) -> None:
        """Start them, or wait for those that torchrun started. `setup` is the first one's."""
        self._folder = OwnedFolder()
        self._processes: list[subprocess.Popen] = []
        self._is_ending = False
        if cluster is None:
            self.place = f"{self._folder.name}/meeting"  # the rendezvous for torch.distributed
            sockets = [self._start() for _ in range(1, setup.num_ranks)]
        else:
            with socket.create_server(("", 0)) as free:
                self.place = f"{cluster.host}:{free.getsockname()[1]}"
            sockets = cluster.gather()
        self._pipes = [BlockingPipe[protocol.Reply](sock, protocol.Reply) for sock in sockets]
        for rank, pipe in enumerate(self._pipes, 1):
            pipe.send(msgspec.structs.replace(setup, rank=rank, place=self.place))
            on_hangup(pipe.detach(), lambda rank=rank: self._lost(rank))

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

    def compare(self, ours: protocol.Reply) -> None:
        """Raise HalfStep where another process's reply to the same request is not like ours."""
        for reply in self._receive():
            if isinstance(reply, protocol.Failed | protocol.Untrainable) and type(reply) is not type(ours):
                raise HalfStep(f"a GPU failed where the others did not: {reply.message}")

    def end(self) -> None:
        self._is_ending = True
        for pipe in self._pipes:
            with suppress(OSError):  # it may be gone
                pipe.detach().shutdown(socket.SHUT_RDWR)  # closing alone has no effect while `on_hangup` waits
            pipe.detach().close()
        for process in self._processes:
            try:
                process.wait(END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._folder.cleanup()

    def _receive(self) -> list[protocol.Reply]:
        try:
            return [pipe.receive() for pipe in self._pipes]
        except PipeClosed:
            raise HalfStep("the process for another GPU ended") from None

    def _lost(self, rank: int) -> None:
        if not self._is_ending:
            print(f"the learner's process for GPU {rank} ended; all end", file=sys.stderr, flush=True)
            os._exit(1)  # this one may wait for the other's part of a step; the daemon ends the rest
