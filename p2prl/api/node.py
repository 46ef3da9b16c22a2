"""Starts a node or attaches to one, and reads, waits for, changes and saves its run."""

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Self

import psutil

from p2prl.api.client import Daemon
from p2prl.api.failure import read_failure
from p2prl.api.process import call, environment, toml_value
from p2prl.environments.display import TrainedSample
from p2prl.errors import ConfigError, HomeLocked, NoDaemon, P2prlError
from p2prl.operations.results import Evaluation, Export, Successor
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape
from p2prl.telemetry.progress import best_text, held_out_text, progress_text
from p2prl.telemetry.report import Report
from p2prl.telemetry.status import PeerRow, RunRow, Status

POLL_S = 0.25
GRACE_S = 10.0  # for a node to end its child processes after its work
BROKEN_REWARD_S = 30.0  # for which a wait bears failing reward code before the recipe's first step
REWARD_OUTAGE_S = 300.0  # and after it, when the cause may be a judge that comes back


class Node:
    """A run in a home (data directory), and its node. `start` and `attach` return one that runs.

    It stays with its run when the home starts another. `run` is a name, an id or a recipe file; without it, `Node(home)`
    always means the run that the home ran last.

    `report`, `answers`, `evaluate`, `export` and `continue_with` read the home's files, so they need no running node.
    Leaving a `with` block stops a node that `start` began; otherwise it outlives the script.
    """

    def __init__(self, home: str | PathLike[str] | Home | None = None, run: str | PathLike[str] | None = None) -> None:
        self.home = home if isinstance(home, Home) else Home.locate(home)
        self._process: subprocess.Popen[bytes] | None = None  # where this object started it
        self._pid = 0  # as last seen
        self._run = _id_of(self.home, fspath(run)) if run else ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._process is not None and self._process.poll() is None:
            self.stop()

    def __repr__(self) -> str:
        run = f", run={self._run[:8]!r}" if self._run else ""
        return f"Node({str(self.home.state.parent)!r}{run})"

    # -- reading ----------------------------------------------------------------------------------------------------

    def status(self) -> Status:
        """Return what `p2prl status --json` prints. Raises NoDaemon, as all methods do that need a running node."""
        return self._daemon().read("/api/v1/status", Status)

    def peers(self) -> list[PeerRow]:
        return self._daemon().read("/api/v1/peers", list[PeerRow])

    def invite(self) -> str:
        """Return the address that others join this swarm with."""
        if not (invite := self._daemon().read("/api/v1/invite", str)):
            raise P2prlError("the node is still connecting and has no address yet. Try again in a few seconds")
        return invite

    def metrics(self) -> list[dict[str, float]]:
        """Return the training curves of the whole run: a dict for each step that this home knows, ready for a DataFrame."""
        from p2prl.node.storage.stored_versions import read_versions

        return [{"step": step, **values} for step, values in read_versions(self.home, self._run).curves().items()]

    def report(self) -> Report:
        """Return what `p2prl report` shows: whether the run has improved, its best version, and what went wrong."""
        from p2prl.operations.runs.reading import read_report

        return read_report(self.home, self._run)

    def answers(
        self, version: int | None = None, *, beside: int | None = None, order: str = "newest", count: int = 4
    ) -> list[TrainedSample]:
        """Return groups of completions that this home has kept, as `p2prl answers` does. `order` may be best or worst."""
        from p2prl.operations.runs.reading import AnswersRequest, stored_answers

        request = AnswersRequest(
            run=self._run, order=order, step=_step(version), beside=_step(beside), limit=int(count)
        )
        return list(call(stored_answers, self.home, request).groups)

    def wait_for_version(self, version: int, *, timeout_s: float | None = None, progress: bool = True) -> Status:
        """Wait until the swarm has trained so many steps. Raises TimeoutError, or the error that ended the node.

        If that version is due for evaluation, this also waits for its score, as long as one can be expected and the time
        lasts. With `progress`, new versions, scores, the time left and problems are printed to stderr.
        A run that finishes its epochs in fewer versions than planned ends the wait too.
        It raises P2prlError if the reward code keeps failing; the node itself goes on trying.
        """
        shown = set[str]()
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        rewarded_at = time.monotonic()

        def has_arrived(status: Status) -> bool:
            nonlocal rewarded_at
            training = status.training
            lines = _progress_lines(status, version)
            lines += [f"! {item.message}; {item.fix}" for item in status.health if item.code not in shown]
            for line in lines if progress else ():
                if line not in shown:
                    print(escape(line), file=sys.stderr, flush=True)
            shown.clear()
            shown.update(lines, (item.code for item in status.health))
            if training.step < version and "finished" in status.state.reasons:
                if version <= training.last_version:  # grown batches have finished the epochs in fewer steps
                    return True
                raise ConfigError(
                    f"the run has ended at version {training.step}. To reach version {version}, continue it with a higher "
                    "learner.last_version"
                )
            outdated = next((item for item in status.health if item.code == "outdated"), None)
            if outdated and training.step < version:
                raise ConfigError(f"{outdated.message}; {outdated.fix}")
            failure = next(
                (item for item in status.health if (item.code, item.level) == ("reward_failed", "error")), None
            )
            patience_s = REWARD_OUTAGE_S if training.step > status.swarm.start_step else BROKEN_REWARD_S
            if failure is None:
                rewarded_at = time.monotonic()
            elif training.step < version and time.monotonic() - rewarded_at >= patience_s:
                raise P2prlError(f"{failure.message}. {failure.fix}")
            return training.step >= version

        def is_scored(status: Status) -> bool:
            return has_arrived(status) and status.training.eval_pending != min(version, status.training.step)

        status = self._wait(has_arrived, f"version {version}", timeout_s)
        if not is_scored(status):
            with contextlib.suppress(TimeoutError):
                return self._wait(is_scored, "score", deadline - time.monotonic())
        return status

    # -- the run ----------------------------------------------------------------------------------------------------

    def evaluate(
        self,
        version: int | None = None,
        *,
        against: int | str | PathLike[str] | Node | None = None,
        greedy: bool = False,
        samples: int = 1,
        limit: int | None = None,
    ) -> Evaluation:
        """Score a version, by default the newest, on the test set.

        `against` is a version to compare with, where 0 is the base model, or another run of this home, as in `p2prl eval`.
        """
        from p2prl.node.storage.stored_versions import read_versions
        from p2prl.operations.runs.evaluate import EvaluationRequest, evaluate, parse_model

        if isinstance(against, Node):
            if against.home.state.resolve() != self.home.state.resolve():
                raise ConfigError("that run is in another home. Export it, and pass its folder as `against`")
            against = _id_of(self.home, against._run)
        request = EvaluationRequest(
            recipe=self._run or str(self.home.last_recipe),
            model=read_versions(self.home, self._run).last_good_step() if version is None else _step(version),
            against=None if against is None else parse_model(str(against)),
            is_greedy=greedy,
            samples=int(samples),
            limit=None if limit is None else int(limit),
        )
        return call(evaluate, self.home, request)

    def export(
        self, folder: str | PathLike[str], *, version: int | None = None, best: bool = False, adapter: bool = False
    ) -> Export:
        """Write a version, by default the newest or a clearly better one, into an empty folder. `adapter`: only LoRA's.

        Where the default is the base model or is known to be old, this raises ConfigError unless `version` names it.
        """
        from p2prl.operations.runs.export import ExportRequest, export

        request = ExportRequest(folder=Path(folder), recipe=self._run, step=_step(version), best=best, adapter=adapter)
        return call(export, self.home, request)

    def continue_with(
        self,
        recipe: str | PathLike[str] | None = None,
        *,
        settings: Mapping[str, object] | None = None,
        version: int | None = None,
        best: bool = False,
        trust_code: bool | None = None,
        epochs: float | None = None,
    ) -> Successor:
        """Go on with another recipe or other `settings`, as `p2prl recipe continue` does. Waits for a running node.

        Where the start may discard training, this raises ConfigError unless `version` or `best` names it.
        """
        from p2prl.core.runs import find_run
        from p2prl.node.succession import NOTICE
        from p2prl.operations.settings import without_none
        from p2prl.operations.successor import ContinueRequest, continue_run

        request = ContinueRequest(
            edited=fspath(recipe) if recipe else None,
            settings=toml_value(without_none(settings or {})),
            step=_step(version),
            best=best,
            origin=self._run,
            trust_code=trust_code,
            epochs=None if epochs is None else toml_value(epochs),
            members_steps=steps_of_members(self.home),
        )
        is_running = self._is_running()
        successor = call(continue_run, self.home, request)

        def has_switched(status: Status) -> bool:
            # A node that can't start the successor chooses its earlier recipe again, and gives the reason in a notice.
            reasons = [item.message for item in status.health if item.code == NOTICE]
            if reasons and find_run(self.home, "")[0].swarm_id.hex() != successor.swarm:
                raise P2prlError(reasons[0])
            return status.swarm.id == successor.swarm and _has_started(status)

        if is_running and (self._run or _id_of(self.home, successor.swarm) == _id_of(self.home)):
            self._wait(has_switched, "the successor", None)
        return successor

    def stop(self, timeout_s: float = 60.0) -> None:
        """Let the node finish its work for up to `timeout_s`, and wait until its process is gone."""
        try:
            daemon = self._daemon()
            if daemon.is_suspended:
                os.kill(daemon.pid, signal.SIGCONT)
            daemon.post("/api/v1/stop", {"timeout_s": timeout_s})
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
        if self._run and _id_of(self.home) not in ("", self._run):
            raise NoDaemon("this run has stopped, and the node is in another one now. Reach that with p2prl.attach()")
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
                    crash = f"the node ended with code {self._process.returncode}. See {self.home.run_log}"
                    raise read_failure(self._failure_file, crash) from None
                if not self._is_alive():
                    raise
            else:
                if is_done(status):
                    return status
            if deadline is not None and time.monotonic() > deadline:
                raise TimeoutError(f"no {what} within {timeout_s:g} s. See: {self.home.command} status")
            time.sleep(POLL_S)

    def _launch(self, *args: str) -> None:
        self.home.create()
        self._failure_file.unlink(missing_ok=True)
        run = ["run", f"--failure-file={self._failure_file}", *args]
        self.home.run_log.write_bytes(b"")
        with self.home.run_log.open("ab") as log:  # appending lets the node rotate it
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "p2prl", *self.home.options, *run],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(),
                start_new_session=True,  # Ctrl-C interrupts the script's wait, not the training
            )
        self._pid = self._process.pid

    @property
    def _failure_file(self) -> Path:
        return self.home.run_log.with_suffix(".failure")


def _id_of(home: Home, name: str = "") -> str:
    """Return the whole id of a run, by default of the last one; "" if there is none."""
    from p2prl.core.runs import find_run, last_run

    run = find_run(home, name) if name else last_run(home)
    return run.recipe.root_id.hex() if run else ""


def _progress_lines(status: Status, goal: int) -> list[str]:
    training = status.training
    lines = []
    if training.reward_mean is not None:
        rewards = {"reward": training.reward_mean, **training.reward_functions}
        listed = ", ".join(f"{name} {value:.4g}" for name, value in rewards.items() if value is not None)
        lines.append(f"{progress_text(training.step, goal, training.step_s)}: {listed}")
    if (warm_start := training.warm_start) and warm_start.num_steps:
        lines.append(f"warm start on demonstrations: {10 * (10 * warm_start.step // warm_start.num_steps)} % done")
    if held_out := held_out_text(training, status.swarm.start_step):
        lines.append(f"held-out reward: {held_out}")
    if best := best_text(training):
        lines.append(f"best: {best}")
    if training.eval_pending == goal:
        lines.append(f"waiting for the held-out reward of version {goal}")
    return lines


def _step(version: int | None) -> int | None:
    if version is not None and not str(version).isdecimal():
        raise ConfigError(f"{version!r} is not a valid version. Give its number; 0 is the base model")
    return None if version is None else int(version)


def _run_options(trust_code: bool | None, config: Mapping[str, object]) -> list[str]:
    from p2prl.config import NodeConfig
    from p2prl.operations.settings import dotted, without_none

    config = dotted(without_none(config, NodeConfig), NodeConfig)
    trust = [] if trust_code is None else ["--trust-code" if trust_code else "--no-trust-code"]
    return [
        *trust,
        *(f"--set={key}={json.dumps(toml_value(value), ensure_ascii=False)}" for key, value in config.items()),
    ]


def _announce(home: Home, name: str) -> None:
    """Say beforehand if the recipe starts from the base model again, or is a run that the home has already."""
    from p2prl.core.runs import recipe_to_run, same_successor
    from p2prl.operations.runs.restart import check_no_restart, repeat_notice, restart_warning

    try:
        recipe = recipe_to_run(home, name).recipe
    except ConfigError:  # an invite, or a mistake that the node reports
        return
    recipe, _ = same_successor(home, recipe) or (recipe, "")
    check_no_restart(home, name, recipe)
    if warning := restart_warning(home, name, recipe):
        warnings.warn(warning.replace("\n ", ""), stacklevel=3)
    if notice := repeat_notice(home, recipe):
        print(f"! {notice}", file=sys.stderr, flush=True)


def steps_of_members(home: Home) -> dict[str, int]:
    """Return the newest step that the peers of a home's node report, by the id of its swarm. It is empty without a node."""
    try:
        node = attach(home)
        return {node.status().swarm.id: max((peer.step for peer in node.peers()), default=0)}
    except P2prlError:  # A node that is still starting, or stuck, must not keep a recipe from being repaired.
        return {}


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
        recipe: a recipe's file or name, a run, an invite, or NAME@FOUNDER. By default the one that ran last in this home.
        trust_code: whether the recipe's reward functions may run here. One node of a swarm must allow that.
        config: settings of this node, like {"node.role": "rollout"}.
    """
    node = Node(home)
    if node._is_running():
        raise HomeLocked(
            f"a node (pid {node.pid}) runs in {node.home.state} already. Use p2prl.attach(), or another home"
        )
    positional = ["--", fspath(recipe)] if recipe else []
    _announce(node.home, fspath(recipe or ""))
    node._launch(*_run_options(trust_code, config or {}), *positional)
    try:
        node._wait(_has_started, "start", timeout_s)
    except BaseException:  # a timeout or an interrupt: the caller has no object to stop it with
        if node._is_alive():
            node.stop(0.0)
        raise
    node._run = _id_of(node.home)
    return node


def attach(home: str | PathLike[str] | Home | None = None) -> Node:
    """Return the node that runs in a home. Raises NoDaemon."""
    node = Node(home)
    node._daemon()
    node._run = _id_of(node.home)
    return node


def runs(home: str | PathLike[str] | None = None) -> list[RunRow]:
    """Return what `p2prl runs` lists, the latest run first. `Node(home, run=row.id)` opens one."""
    from p2prl.node.run_rows import run_rows

    return run_rows(Home.locate(home))
