"""The nodes of `p2prl demo`: real `p2prl run` processes over loopback, each with its own home (data directory).

The nodes inherit the read end of a pipe. However this process ends, they see the pipe close, stop, and remove their
homes.
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.api.client import Daemon
from p2prl.config.limits import Limits
from p2prl.core.pause import save_limits
from p2prl.errors import P2prlError
from p2prl.recipe.admission_key import KEY_BYTES, with_key
from p2prl.runtime.codec import content_hash
from p2prl.runtime.fork_server import ForkServer
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import Status, StepRow

START_S = 120.0
STOP_S = 30.0
POLL_S = 0.1
NEW_LOGIN_S = 45.0  # a login code is good for 60 s
MAX_BEHIND = 10  # versions, for nodes that count as being together
SILENT = Status()  # of a node that does not answer yet
SETTINGS = ("swarm.host=127.0.0.1", "swarm.port=0", "web.port=0", "limits.threads=1")


@dataclass
class DemoNode:
    home: Home
    process: subprocess.Popen | None = None
    status: Status = SILENT

    @property
    def folder(self) -> Path:
        return self.home.state.parent

    @property
    def log_tail(self) -> str:
        return (self.folder / "demo.log").read_text(errors="replace")[-2000:]

    def poll(self) -> None:
        """Ask for the newest status. Raises P2prlError when the node has ended by itself."""
        if self.process is None:
            return
        if self.process.poll() is not None:
            raise P2prlError(
                f"a node ended with exit code {self.process.returncode}. Its log ends with:\n{self.log_tail}"
            )
        try:
            daemon = Daemon.find(self.home)
            if daemon.pid == self.process.pid:
                self.status = daemon.read("/api/v1/status", Status)
        except OSError, P2prlError:
            return  # still starting, or too busy to answer

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()
        self.process = None
        self.status = SILENT


class DemoNodes:
    def __init__(self, num_nodes: int, recipe: str, seed: int | None) -> None:
        self._root = Path(tempfile.mkdtemp(prefix="p2prl-demo-"))
        self._recipe = with_key(recipe, secrets.token_bytes(KEY_BYTES))  # by which the nodes join a private recipe
        self._read_end, self._write_end = os.pipe()
        self._fork_server = ForkServer()  # imports torch once for all nodes' child processes
        self._page = ""
        self._new_login_at = 0.0
        self.nodes = [DemoNode(Home.locate(self._root / f"node{index}")) for index in range(num_nodes)]
        for index, node in enumerate(self.nodes if seed is not None else ()):
            node.home.state.mkdir(mode=0o700, parents=True)
            Identity.from_seed(content_hash(f"demo {seed} {index}".encode())).save(node.home.identity)

    @property
    def statuses(self) -> tuple[Status, ...]:
        return tuple(node.status for node in self.nodes)

    def start(self) -> None:
        """Start the first node, then the others, which join through it."""
        first = self.nodes[0]
        self.launch(first)
        deadline = time.monotonic() + START_S
        while not first.status.swarm.addresses:
            if time.monotonic() > deadline:
                raise P2prlError(
                    f"the first node did not start in {START_S:.0f} s. Its log ends with:\n{first.log_tail}"
                )
            time.sleep(POLL_S)
            first.poll()
        for node in self.nodes[1:]:
            self.launch(node)

    def launch(self, node: DemoNode) -> None:
        for folder in (node.home.state, node.home.cache):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not node.home.models.exists():  # all nodes share one copy of the model
            (self._root / "models").mkdir(exist_ok=True)
            node.home.models.symlink_to(self._root / "models")
        if not node.home.limits_file.exists():  # the demo must not pause on battery
            save_limits(node.home.limits_file, Limits(battery="work"))
        addresses = [address for status in self.statuses for address in status.swarm.addresses]
        recipe = node.folder / "demo.toml"
        recipe.write_text(self._recipe, "utf-8")
        command = [sys.executable, "-P", "-m", "p2prl", "--home", str(node.folder), "run", str(recipe)]
        command += ["--parent-pipe", str(self._read_end)]
        command += [word for setting in SETTINGS for word in ("--set", setting)]
        command += [word for address in addresses[:3] for word in ("--join", address)]
        with (node.folder / "demo.log").open("ab") as log:
            node.process = subprocess.Popen(
                command, pass_fds=(self._read_end,), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, env={**os.environ, "TMPDIR": str(node.folder), FORCE_SHARING: "1"},
            )  # fmt: skip

    def poll(self) -> None:
        for node in self.nodes:
            node.poll()

    def are_together(self) -> bool:
        """Whether every node's newest version is in the furthest node's history, at most MAX_BEHIND steps back."""
        steps = [status.training.step for status in self.statuses]
        if min(steps) == 0 or max(steps) - min(steps) > MAX_BEHIND:
            return False
        furthest = self.nodes[steps.index(max(steps))]
        try:
            rows = Daemon.find(furthest.home).read("/api/v1/steps", list[StepRow], limit=100)
        except P2prlError:
            return False  # too busy to answer: asked again soon
        return {status.swarm.policy_version for status in self.statuses} <= {row.version for row in rows}

    def page(self) -> str:
        """Return the address of the first node's page, with a login code that still works."""
        if time.monotonic() >= self._new_login_at:
            try:
                daemon = Daemon.find(self.nodes[0].home)
                self._page = f"{daemon.url}/login#{json.loads(daemon.post('/api/v1/login-code'))['code']}"
                self._new_login_at = time.monotonic() + NEW_LOGIN_S
            except OSError, P2prlError:
                return self._page  # the node may just have been killed
        return self._page

    def close(self) -> None:
        """End every node and remove every home."""
        os.close(self._write_end)
        running = [node.process for node in self.nodes if node.process is not None]
        for process in running:
            process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_S
        for process in running:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        os.close(self._read_end)
        self._fork_server.close()
        shutil.rmtree(self._root, ignore_errors=True)
