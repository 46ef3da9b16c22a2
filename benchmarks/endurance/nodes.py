"""The three nodes of an endurance run, which are driven by the manual's commands. All their state is in one folder."""

import contextlib
import json
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import psutil

from benchmarks.endurance import delayed_node
from benchmarks.harness.homes import new_home
from benchmarks.harness.processes import Processes, label
from benchmarks.speed.node import read_status
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import Status

FOUNDER = "founder"
FRIENDS = ("friend-1", "friend-2")
JOURNAL = "journal.jsonl"


def command(home: Path, *words: str | Path) -> str:
    """Run a command of p2prl, and return its output."""
    line = [sys.executable, "-P", "-m", "p2prl", "--home", home, *words]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    if done.returncode:
        raise P2prlError(f"`p2prl {' '.join(map(str, words))}` failed: {done.stderr}")
    return done.stdout


def prepare_homes(folder: Path, own: Home) -> None:
    """Make the homes, or what a copy of them without their caches lacks."""
    for name in (FOUNDER, *FRIENDS):
        if not Home.locate(folder / name).cache.exists():
            new_home(folder / name, own)


class Nodes:
    def __init__(self, processes: Processes, folder: Path, recipe: str, delay: int) -> None:
        self._processes = processes
        self._folder = folder
        self._recipe = recipe
        self._variables = {
            delayed_node.DELAY_VARIABLE: str(delay),
            delayed_node.JOURNAL_VARIABLE: str(folder / JOURNAL),
        }
        self._ports = _lasting_ports(folder / "ports.json")
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        for name in self._ports:
            (processes.root / name).symlink_to(folder / name)

    def start(self, name: str) -> None:
        """A friend's first start needs the founder's node, for an invite."""
        recipe = self._recipe
        if name != FOUNDER:
            invite = self._folder / "invite.json"
            if not invite.exists():
                invite.write_text(command(self._folder / FOUNDER, "invite", "--json"))
            recipe = json.loads(invite.read_text())["invite"]
        options = ["--yes", "--trust-code", "--no-ipfs", "--set", f"swarm.port={self._ports[name]}"]
        self.running[name] = self._processes.daemon(
            name, "full", recipe=recipe, module=delayed_node.__name__, options=options, variables=self._variables
        )

    def stop(self, name: str) -> None:
        if read_status(self._folder / name):
            command(self._folder / name, "stop")
        self._processes.end(self.running.pop(name))

    def kill(self, name: str) -> None:
        self._processes.crash(self.running.pop(name))

    def statuses(self) -> dict[str, Status]:
        """Return the status of each node that answers."""
        for name, daemon in self.running.items():
            if daemon.poll() is not None:
                raise P2prlError(f"the node {name} has ended. Its output ends with:\n{self._processes.log_of(name)}")
        return {name: status for name in self.running if (status := read_status(self._folder / name))}

    def memory_mb(self, name: str) -> dict[str, int]:
        """Processes of one kind are added up, so that forgotten ones show."""
        daemon = psutil.Process(self.running[name].pid)
        totals = Counter[str]()
        for process in (daemon, *daemon.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                totals["daemon" if process is daemon else label(process)] += round(process.memory_info().rss / 1e6)
        return dict(totals)


def _lasting_ports(file: Path) -> dict[str, int]:
    """Choose free ports once, so that a returning node finds the others where they were."""
    if not file.exists():
        with contextlib.ExitStack() as stack:
            servers = {
                name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in (FOUNDER, *FRIENDS)
            }
            file.write_text(json.dumps({name: server.getsockname()[1] for name, server in servers.items()}))
    return json.loads(file.read_text())
