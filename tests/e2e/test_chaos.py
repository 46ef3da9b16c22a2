"""Real nodes under faults drawn from a seed: in the end there is one chain, and no group was lost or trained on twice.

Every 15 seconds one node loses its daemon, one of its children or all of them, its machine hangs, its disk is full or its
clock is moved by a minute, or the leader is killed while it publishes. The test prints the longest time without a
version, which depends on the machine.
"""

import contextlib
import itertools
import random
import signal
import sqlite3
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Any

import psutil
import pytest

from p2prl.node.storage.stored_versions import read_versions
from p2prl.records import Manifest
from p2prl.runtime.paths import Home

SEED = 7
NUM_NODES = 5
DISK_MIB = 400
# Runs a node whose clock is ahead while the file `clock` exists, and which a file can have killed while it publishes.
LAUNCHER = """
import os, pathlib, sys, time
folder, real = pathlib.Path(sys.argv.pop(1)), time.time
time.time = lambda: real() + (60.0 if os.path.exists(folder / "clock") else 0.0)
from p2prl.cli.main import main
from p2prl.learner import publisher
from p2prl.versions.store import Versions

def crashing(function, stage):
    def call(*args, **options):
        result = function(*args, **options)
        if (folder / f"crash after {stage}").exists():
            os.kill(os.getpid(), 9)
        return result
    return call

publisher.write_contents = crashing(publisher.write_contents, "encoding")
Versions.sign = crashing(Versions.sign, "signing")
publisher.Leadership.renew = crashing(publisher.Leadership.renew, "announcing")
main()
"""
STAGES = ("encoding", "signing", "announcing")
EVERY_S = 15.0
DOWN_S = (3.0, 8.0)
SETTLE_S = 300.0
READ_EVERY = 256  # versions: nodes forget old manifests
FAULTS = ("kill daemon", "kill child", "kill all", "hang", "disk full", "clock moved", "kill while publishing")


class Machine:
    """A node with a disk and a clock of its own."""

    def __init__(self, node: Any, disk: Any) -> None:
        self.node, self.disk, self.moved = node, disk, disk.path / "clock"

    def start(self, *args: str) -> None:
        self.node.start(*args, launcher=(sys.executable, "-c", LAUNCHER, str(self.disk.path)))

    def leads(self) -> bool:
        return self.node.status().get("swarm", {}).get("role") == "leader"

    def kill_after(self, stage: str) -> list[psutil.Process]:
        """Have the node killed when it next publishes a version. Return the children that it had."""
        left = self.node.descendants()
        order = self.disk.path / f"crash after {stage}"
        order.touch()
        assert self.node.process.wait(SETTLE_S) == -signal.SIGKILL
        order.unlink()
        return left


def address(node) -> str:
    node.wait(lambda: node.status().get("swarm", {}).get("addresses"), "addresses")
    return node.status()["swarm"]["addresses"][0]


def suffer(fault: str, machine: Machine, others: Sequence[Machine], draw: random.Random) -> list[psutil.Process]:
    """Bring a fault upon a node and let it recover. Return processes that its daemon left behind."""
    node = machine.node
    # A child that dies before all have started ends the node, with the reason; later the node starts another one.
    node.wait(lambda: node.now() in ("working", "degraded"), "a node at work")
    print(f"{time.strftime('%X')} {fault}: {node.home.parent.name}, step {node.step()}, {node.now()}")
    children = node.descendants()
    if fault == "kill child":
        _each([draw.choice(children)], "kill")
        return []
    if fault == "hang":
        family = [psutil.Process(node.process.pid), *children]
        _each(family, "suspend")
        time.sleep(DOWN_S[1])
        _each(family, "resume")
        return []
    if fault == "disk full":
        machine.disk.fill()
        time.sleep(draw.uniform(*DOWN_S))
        machine.disk.free()
        return []
    if fault == "clock moved":
        machine.moved.touch()
        time.sleep(draw.uniform(*DOWN_S))
        machine.moved.unlink()
        return []
    left = machine.kill_after(draw.choice(STAGES)) if fault == "kill while publishing" else node.kill()
    if fault == "kill all":
        _each(left, "kill")
    time.sleep(draw.uniform(*DOWN_S))
    machine.start("--join", address(draw.choice(others).node))
    return left


def _each(processes: Sequence[psutil.Process], action: str) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):  # it ended in the meantime
            getattr(process, action)()


@pytest.mark.parametrize(
    "seconds", [pytest.param(120, marks=pytest.mark.slow), pytest.param(900, marks=pytest.mark.long)]
)
@pytest.mark.timeout(1800)
def test_one_chain_outlives_every_fault(make_node, small_disk, wait_gone, seconds: int) -> None:
    draw = random.Random(SEED)
    disks = [small_disk(DISK_MIB) for _ in range(NUM_NODES)]
    machines = [Machine(make_node(f"node{number}", disk.path / "home"), disk) for number, disk in enumerate(disks)]
    nodes = [machine.node for machine in machines]
    machines[0].start()
    for machine in machines[1:]:
        machine.start("--join", address(nodes[0]))
    for node in nodes:
        node.wait(lambda node=node: node.step() > 0, "first version")
    left, progress, seen = [], Progress(nodes), {}
    faults = itertools.cycle(draw.sample(FAULTS, len(FAULTS)))
    progress.start()
    next_at = time.monotonic()
    ends_at = next_at + seconds
    while next_at < ends_at:
        time.sleep(max(0.0, next_at - time.monotonic()))
        fault, machine = next(faults), draw.choice(machines)
        if fault == "kill while publishing":
            newest = progress.newest
            nodes[0].wait(lambda newest=newest: agree(nodes, newest), "one leader", SETTLE_S)
            machine = next(filter(Machine.leads, machines))
        if machine.node.step() > max((version.step for version in seen), default=0) + READ_EVERY:
            seen |= {manifest.version: manifest for manifest in chain_of(machine.node)}
        left += suffer(fault, machine, [other for other in machines if other is not machine], draw)
        next_at = max(next_at + EVERY_S, time.monotonic())
    newest = progress.stop()
    nodes[0].wait(lambda: agree(nodes, newest), f"one leader and a version after {newest} on all nodes", SETTLE_S)

    left += [child for node in nodes for child in node.descendants()]
    for node in nodes:
        node.process.terminate()
    assert [node.process.wait(90) for node in nodes] == [0] * NUM_NODES
    wait_gone(left)
    check_chains(nodes, newest, earlier=seen.values())


@pytest.mark.slow
def test_a_lone_leader_that_is_killed_while_it_publishes_goes_on_from_its_disk(
    make_node, small_disk, wait_gone
) -> None:
    disk = small_disk(DISK_MIB)
    machine = Machine(make_node("node", disk.path / "home"), disk)
    node = machine.node
    chain: Sequence[Manifest] = ()
    for stage in (*STAGES, None):
        machine.start()
        node.wait(lambda last=len(chain): node.step() > last + 2, "new versions")
        announced = node.step()
        if stage:
            wait_gone(machine.kill_after(stage))
        else:
            assert node.end() == 0
        before, chain = chain, chain_of(node)
        assert len(chain) >= announced and list(chain[: len(before)]) == list(before)
    check_chains([node], len(chain) - 1)


class Progress(threading.Thread):
    """Watches the newest version of all nodes."""

    def __init__(self, nodes: Sequence[Any]) -> None:
        super().__init__(daemon=True)
        self._nodes, self._ended = nodes, threading.Event()
        self.newest, self._moved_at, self._longest_s = 0, time.monotonic(), 0.0

    def run(self) -> None:
        while not self._ended.wait(0.5):
            newest = max(node.step() for node in self._nodes)  # 0 of a node that is not up again
            if newest > self.newest:
                self._longest_s = max(self._longest_s, time.monotonic() - self._moved_at)
                self.newest, self._moved_at = newest, time.monotonic()

    def stop(self) -> int:
        """Return the newest version."""
        self._ended.set()
        self.join()
        longest_s = max(self._longest_s, time.monotonic() - self._moved_at)
        print(f"{self.newest} versions; the longest time without one was {longest_s:.0f} s")
        return self.newest


def chain_of(node: Any) -> Sequence[Manifest]:
    return read_versions(Home.locate(node.home)).chain


def check_chains(nodes: Sequence[Any], newest: int, dead: Sequence[Any] = (), earlier: Iterable[Manifest] = ()) -> None:
    """Check the homes of nodes that have ended. The `dead` ones ended earlier, and keep the groups that they made.

    `earlier` manifests were read while the nodes ran, and fill the gaps of a long chain.
    """
    chains = [chain_of(node) for node in nodes]
    known = {manifest.version: manifest for manifest in itertools.chain(earlier, *chains)}
    wholes = [[chain[-1]] for chain in chains]
    for whole in wholes:
        while whole[0].parent.step:
            whole.insert(0, known[whole[0].parent])
    trained = {group for whole in wholes for manifest in whole for group in manifest.group_ids}
    for node, chain, whole in zip(nodes, chains, wholes, strict=True):
        # The last versions may differ: the nodes did not end at the same moment.
        assert whole[: newest + 1] == wholes[0][: newest + 1], f"{node.home} ended on another chain"
        assert all(manifest == whole[manifest.version.step - 1] for manifest in chain)
        times = Counter(group for manifest in whole for group in manifest.group_ids)
        assert set(times.values()) == {1}, "a group was trained on twice"
        assert not list(node.home.glob("state/*corrupt*"))
        assert "Traceback" not in node.log
    rows = [group for node in nodes for group in groups_of(node)]
    waiting = {group for group, own, state in rows if own}  # with the worker, which announces it again or gave it up
    waiting |= {group for node in dead for group, own, _ in groups_of(node) if own}
    lost = {group for group, own, state in rows if state == "admitted"} - trained - waiting
    assert not lost, "admitted groups that are in no version and with no maker"


def groups_of(node: Any) -> list[tuple[bytes, bool, str]]:
    with closing(sqlite3.connect(node.home / "state" / "node.db")) as database:
        return database.execute("SELECT id, own, state FROM groups").fetchall()


def agree(nodes: Sequence, newest: int) -> bool:
    """Return whether all nodes are past a version, in the same term."""
    terms = {node.status().get("swarm", {}).get("term") for node in nodes}
    return len(terms) == 1 and min(node.step() for node in nodes) > newest
