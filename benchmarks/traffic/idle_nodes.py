"""Real nodes that do nothing, in a swarm with a founder: the bytes that their network processes (p2pd) move.

In: sizes of the swarm. Out: bytes a second for each size, sent and received ones together, the median of the ordinary nodes.

The founder's node leads, without an engine, so no version is made. All run on loopback. `ss`, of iproute2, counts
the bytes of their TCP connections.
"""

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence

import msgspec
import numpy as np
import psutil

from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Say
from benchmarks.speed.node import read_status
from p2prl.errors import P2prlError

SETTLE_S = 300.0  # after the last node has met the leader: a new node searches for peers for some minutes
START_S = 120.0


class Idle(msgspec.Struct, frozen=True):
    nodes: int
    ordinary: float  # bytes a second
    leader: float
    with_local: float  # of an ordinary node, with p2pd's exchange with its own daemon


def measure(sizes: Sequence[int], seconds: float, say: Say) -> Iterator[Idle]:
    with Processes() as processes:
        home = str(processes.root / "leader")
        _p2prl(home, "swarm", "create", "addition", "--name", "idle")
        nodes = [processes.daemon("leader", "learner", recipe="idle")]
        _wait(processes, "leader")
        invite = json.loads(_p2prl(home, "--json", "invite"))["invite"]
        for size in sorted(sizes):
            say(f"{size} real nodes, idle, for {seconds:g} s")
            while len(nodes) < size:
                name = f"relay{len(nodes)}"
                nodes.append(processes.daemon(name, "relay", recipe=invite))
                _wait(processes, name)
            time.sleep(SETTLE_S)
            before, began = [moved(node.pid) for node in nodes], time.monotonic()
            time.sleep(seconds)
            after, passed_s = [moved(node.pid) for node in nodes], time.monotonic() - began
            rates = (np.array(after) - before) / passed_s
            ordinary, with_local = np.median(rates[1:], axis=0).tolist()
            yield Idle(size, ordinary, float(rates[0, 0]), with_local)


def moved(pid: int) -> tuple[int, int]:
    """Return the bytes that the p2pd of a node has exchanged with peers, and all that it has read and written."""
    children = psutil.Process(pid).children(recursive=True)
    (found,) = moved_by([child.pid for child in children if child.name().startswith("p2pd")])
    return found


def moved_by(p2pds: Sequence[int]) -> list[tuple[int, int]]:
    """Return the same for each of these processes."""
    sockets = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout.splitlines()
    found = []
    for pid in p2pds:
        own, counted = " ".join(line for line in sockets if f"pid={pid}," in line), psutil.Process(pid).io_counters()
        with_peers = sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", own)))
        found.append((with_peers, counted.read_chars + counted.write_chars))
    return found


def _wait(processes: Processes, name: str) -> None:
    """Wait until the node follows the leader."""
    deadline = time.monotonic() + START_S
    while not ((status := read_status(processes.root / name)) and status.swarm.leader):
        if time.monotonic() > deadline:
            raise P2prlError(f"the node {name} heard no leader in {START_S:.0f} s: {processes.log_of(name)}")
        time.sleep(0.3)


def _p2prl(home: str, *words: str) -> str:
    command = [sys.executable, "-P", "-m", "p2prl", "--home", home, *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout
