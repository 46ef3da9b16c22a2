"""Starts a node or attaches to one, and reads, waits for, changes and saves its run."""

import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Self, TypeVar

import msgspec
import psutil

from p2prl.api.client import Daemon
from p2prl.api.commands import assignments, command_line, environment, error_of, options, run_command, trust_option
from p2prl.errors import HomeLocked, NoDaemon, P2prlError
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape
from p2prl.telemetry.status import PeerRow, Status

POLL_S = 0.25
GRACE_S = 10.0  # for a node to end its child processes after its work
T = TypeVar("T")


class Difference(msgspec.Struct, frozen=True):
    """The paired difference of two models' rewards, and on how many prompts the first did better and worse."""

    reward: float
    standard_error: float
    better: int
    worse: int


class Evaluation(msgspec.Struct, frozen=True):
    """A model's mean reward on the test set. `functions` has each reward function's mean, `truncated` is a share."""

    model: str
    reward: float
    standard_error: float
    num_prompts: int
    functions: dict[str, float | None]
    pass_at: dict[int, float]
    mean_tokens: float
    truncated: float
    against: "Evaluation | None" = None
    difference: Difference | None = None


class Export(msgspec.Struct, frozen=True):
    """A folder for `from_pretrained`, with the version of `step`."""

    folder: Path
    step: int
    weights_hash: str


class Successor(msgspec.Struct, frozen=True):
    """The swarm of a changed recipe, which continues the run from version `step`.

    `optimiser_step` is the step of the optimiser checkpoint that it inherits; None where the optimiser starts anew.
    """

    swarm: str
    step: int
    changes: tuple[str, ...]
    optimiser_step: int | None


class Node:
    """The node of one home (data directory). `start` and `attach` return one that runs.

    `evaluate`, `export` and `continue_with` read the home's files, so they also work after `stop`, and on `Node(home)`.
    Leaving a `with` block stops a node that `start` began; otherwise it outlives the script.
    """

    def __init__(self, home: str | PathLike[str] | Home | None = None) -> None:
        self.home = home if isinstance(home, Home) else Home.locate(home)
        self._process: subprocess.Popen[bytes] | None = None  # where this object started it
        self._pid = 0  # as last seen

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._process is not None and self._process.poll() is None:
            self.stop()

    def __repr__(self) -> str:
        return f"Node({str(self.home.state.parent)!r})"

    # -- reading ----------------------------------------------------------------------------------------------------

    def status(self) -> Status:
        """Return what `p2prl status --json` prints. Raises NoDaemon, as all methods do that need a running node."""
        return self._daemon().read("/api/v1/status", Status)

    def peers(self) -> list[PeerRow]:
        return self._daemon().read("/api/v1/peers", list[PeerRow])

    def invite(self) -> str:
        """Return the address that others join this swarm with."""
        from p2prl.peers.invites import Invite, invite_text

        swarm = self.status().swarm
        if not swarm.addresses:
            raise P2prlError("the node is still connecting and has no address yet. Try again in a few seconds")
        return invite_text(Invite(bytes.fromhex(swarm.id), swarm.addresses))

    def metrics(self) -> list[dict[str, float]]:
        """Return the training curves of the whole run: a dict for each step that this home knows, ready for a DataFrame."""
        from p2prl.node.stored_versions import read_versions

        return [{"step": step, **values} for step, values in read_versions(self.home).curves().items()]

    def wait_for_version(self, version: int, *, timeout_s: float | None = None, progress: bool = True) -> Status:
        """Wait until the swarm has trained so many steps. Raises TimeoutError, or the error that ended the node.

        With `progress`, new versions and problems are printed to stderr.
        """
        shown = set[str]()

        def has_arrived(status: Status) -> bool:
            training = status.training
            lines = [f"! {item.message}; {item.fix}" for item in status.health]
            if training.reward_mean is not None:
                lines.append(f"version {training.step} of {version}: reward {training.reward_mean:.4g}")
            for line in lines if progress else ():
                if line not in shown:
                    print(escape(line), file=sys.stderr, flush=True)
            shown.clear()
            shown.update(lines)
            return training.step >= version

        return self._wait(has_arrived, f"version {version}", timeout_s)

    # -- the run ----------------------------------------------------------------------------------------------------

    def evaluate(
        self,
        version: int | None = None,
        *,
        against: int | None = None,
        greedy: bool = False,
        samples: int = 1,
        limit: int | None = None,
    ) -> Evaluation:
        """Score a version, by default the newest, on the test set. `against` is one to compare with; 0: the base model."""
        from p2prl.node.stored_versions import read_versions

        step = read_versions(self.home).last_good_step() if version is None else version
        flags = options(version=step, against=against, greedy=greedy, samples=samples, limit=limit)
        return self._command(Evaluation, "eval", self.home.last_recipe, *flags)

    def export(
        self, folder: str | PathLike[str], *, version: int | None = None, best: bool = False, adapter: bool = False
    ) -> Export:
        """Write a version, by default the newest, into a new or empty folder. `adapter`: only LoRA's, for peft."""
        return self._command(
            Export, "export", *options(version=version, best=best, adapter=adapter), "--", fspath(folder)
        )

    def continue_with(
        self,
        recipe: str | PathLike[str] | None = None,
        *,
        settings: Mapping[str, object] | None = None,
        version: int | None = None,
        best: bool = False,
        trust_code: bool | None = None,
    ) -> Successor:
        """Go on with another recipe or other `settings`, as `p2prl recipe continue` does. Waits for a running node."""
        flags = (*options(version=version, best=best), *assignments("--set", settings), *trust_option(trust_code))
        positional = ["--", fspath(recipe)] if recipe else []
        is_running = self._is_running()
        successor = self._command(Successor, "recipe", "continue", *flags, *positional)

        def has_switched(status: Status) -> bool:
            for item in status.health:
                if status.swarm.id != successor.swarm and item.code == "successor" and "can't start" in item.message:
                    raise P2prlError(item.message)
            return status.swarm.id == successor.swarm and _has_started(status)

        if is_running:
            self._wait(has_switched, "the successor", None)
        return successor

    def stop(self, timeout_s: float = 60.0) -> None:
        """Let the node finish its work for up to `timeout_s`, and wait until its process is gone."""
        try:
            self._daemon().post("/api/v1/stop", {"timeout_s": timeout_s})
        except NoDaemon:
            if self._process is None or self._process.poll() is not None:
                raise
            self._process.terminate()  # it is starting, or between two swarms
        deadline = time.monotonic() + timeout_s + GRACE_S
        while self._is_alive():
            if time.monotonic() > deadline:
                raise P2prlError(
                    f"the node (pid {self._pid}) is still running after {timeout_s + GRACE_S:.0f} s. `p2prl logs` may say "
                    f"why. To end it at once: kill -9 {self._pid}"
                )
            time.sleep(0.05)

    # -- inside -----------------------------------------------------------------------------------------------------

    @property
    def pid(self) -> int:
        """The node's process, as it was last seen; 0 if it never was."""
        return self._pid

    def _daemon(self) -> Daemon:
        daemon = Daemon.find(self.home)
        self._pid = daemon.pid
        return daemon

    def _is_running(self) -> bool:
        try:
            return bool(self._daemon())
        except NoDaemon:
            return self._is_alive()

    def _is_alive(self) -> bool:
        if self._process is not None:
            return self._process.poll() is None
        try:
            return bool(self._pid) and psutil.Process(self._pid).status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    def _wait(self, is_done: Callable[[Status], bool], what: str, timeout_s: float | None) -> Status:
        """The API is down while a node starts or moves to a successor, so only the exit of its process is a failure."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            try:
                status = self.status()
            except P2prlError:
                if self._process is not None and self._process.poll():
                    raise error_of(self._process.returncode, self._output()) from None
                if not self._is_alive():
                    raise
            else:
                if is_done(status):
                    return status
            if deadline is not None and time.monotonic() > deadline:
                raise TimeoutError(f"no {what} within {timeout_s:g} s. See: {self.home.command} status")
            time.sleep(POLL_S)

    def _command(self, kind: type[T], *args: object) -> T:
        reply = run_command(self.home, "--json", *args)
        return msgspec.json.decode(reply, type=kind, dec_hook=lambda wanted, value: wanted(value))

    def _launch(self, *args: object) -> None:
        self.home.create()
        with self.home.run_log.open("wb") as log:
            self._process = subprocess.Popen(
                command_line(self.home, *args),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(),
                start_new_session=True,  # Ctrl-C interrupts the script's wait, not the training
            )
        self._pid = self._process.pid

    def _output(self) -> str:
        return self.home.run_log.read_text("utf-8", "replace")


def _has_started(status: Status) -> bool:
    """Whether the node is up: its status loop starts after the network and the training loops."""
    return "status" in status.state.loops


def start(
    recipe: str | PathLike[str] | None = None,
    *,
    home: str | PathLike[str] | None = None,
    trust_code: bool | None = None,
    config: Mapping[str, object] | None = None,
    timeout_s: float | None = None,
) -> Node:
    """Start a node as `p2prl run` does, and return when it has its address and its loops run.

    Args:
        recipe: a recipe's file or name, an invite, or NAME@FOUNDER. By default the one that ran last in this home.
        trust_code: whether the recipe's reward functions may run here. One node of a swarm must allow that.
        config: settings of this node, like {"node.role": "rollout"}.
    """
    node = Node(home)
    if node._is_running():
        raise HomeLocked(
            f"a node (pid {node.pid}) runs in {node.home.state} already. Use p2prl.attach(), or another home"
        )
    positional = ["--", fspath(recipe)] if recipe else []
    node._launch("run", "--yes", *trust_option(trust_code), *assignments("--set", config), *positional)
    try:
        node._wait(_has_started, "start", timeout_s)
    except BaseException:  # a timeout or an interrupt: the caller has no object to stop it with
        if node._is_alive():
            node.stop(0.0)
        raise
    lines = node._output().splitlines()
    for line, following in zip(lines, [*lines[1:], ""], strict=True):
        if line.startswith("! "):  # how the command line marks a warning
            continuation = following if following.startswith("  ") else ""
            warnings.warn(line[2:] + continuation, stacklevel=2)
    return node


def attach(home: str | PathLike[str] | Home | None = None) -> Node:
    """Return the node that runs in a home. Raises NoDaemon."""
    node = Node(home)
    node._daemon()
    return node
