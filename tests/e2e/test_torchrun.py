"""A node that torchrun starts learns on two processes, and goes on with new ones when one of them dies."""

import socket
import sys

import psutil
import pytest

from benchmarks.harness.processes import words_of


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_node_of_two_ranks_publishes_and_outlives_one(make_node) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={port}"]
    node = make_node("one").start(launcher=[*torchrun, "--master-addr=127.0.0.1", "-m", "p2prl"])

    def second_rank() -> psutil.Process:
        """The first one is forked from the warm start, and has another command line."""
        found = (each for each in node.descendants() if "p2prl.trainer.process" in words_of(each))
        return next(each for each in found if each.environ()["RANK"] == "1")

    try:
        node.wait(lambda: node.step() >= 2, "second version", 400)
        first = second_rank()
        first.kill()
        node.wait(lambda: "the trainer process ended" in node.log, "the end of the first rank")
        before = node.step()
        node.wait(lambda: node.step() > before + 1, "versions of new ranks", 400)
        assert second_rank().pid != first.pid
    finally:
        node.process.terminate()  # torchrun ends its processes; killed, it would leave them behind
        node.process.wait(120)
