"""Run programs in the sandbox for a process that is confined by Landlock and seccomp, in which bubblewrap can't work.

Each connection over the inherited socket carries one program and its input. Closing it ends the program.

    python -m p2prl.environments.isolation.sandbox_runner FD
"""

import fcntl
import os
import signal
import socket
import subprocess
import sys

import msgspec

from p2prl.environments.isolation import sandbox
from p2prl.pipes import BlockingPipe, PipeClosed


class Task(msgspec.Struct, frozen=True):
    program: str
    stdin: bytes


def start() -> None:
    """Start the runner, which `Sandbox` uses in this process from now on. It ends with this process."""
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.Popen(
            [sys.executable, "-P", "-m", "p2prl.environments.isolation.sandbox_runner", str(theirs.fileno())],
            pass_fds=(theirs.fileno(),), stdin=subprocess.DEVNULL,
        )  # fmt: skip

    def run(program: str, stdin: bytes) -> sandbox.Outcome:
        connection, runner_end = socket.socketpair()
        with connection:
            with runner_end:
                socket.send_fds(ours, [b"\0"], [runner_end.fileno()])
            pipe: BlockingPipe[sandbox.Outcome] = BlockingPipe(connection, sandbox.Outcome)
            pipe.send(Task(program, stdin))
            return pipe.receive()

    sandbox.run_outside = run


def serve(requests: socket.socket) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the daemon handles Ctrl-C
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the processes below
    while descriptors := socket.recv_fds(requests, 1, 1)[1]:
        if os.fork() == 0:
            try:
                _serve_connection(socket.socket(fileno=descriptors[0]))
            finally:
                os._exit(0)
        os.close(descriptors[0])


def _serve_connection(connection: socket.socket) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pipe: BlockingPipe[Task] = BlockingPipe(connection, Task)
    try:
        task = pipe.receive()
        # SIGIO ends this process when the other side hangs up, and bubblewrap ends with its parent.
        fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
        flags = fcntl.fcntl(connection, fcntl.F_GETFL)
        fcntl.fcntl(connection, fcntl.F_SETFL, flags | os.O_ASYNC)
        outcome = sandbox.run_program(task.program, task.stdin)
        fcntl.fcntl(connection, fcntl.F_SETFL, flags)
        pipe.send(outcome)
    except PipeClosed:
        return


if __name__ == "__main__":
    serve(socket.socket(fileno=int(sys.argv[1])))
