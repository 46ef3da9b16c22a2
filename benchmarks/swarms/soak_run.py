"""The swarm of `bin/bench soak`: a founder who trains, a worker that pauses, and a worker that is killed and restarted.

The daemons of the first two live through the whole run. Batches never fill, so that a version comes every few seconds
and the run takes a fraction of one core.
"""

import contextlib
import itertools
import json
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

import psutil
import tomlkit

from benchmarks.harness.processes import Processes, label
from benchmarks.harness.report import Say
from benchmarks.recipes import plain_recipe
from benchmarks.speed.node import read_status
from p2prl.errors import P2prlError
from p2prl.founder_code import consent
from p2prl.founder_code.source import source_hash
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import Status

LIMIT_MB = 100  # storage.cache, small enough to be reached
SAMPLE_S = 5.0
PATIENCE_S = 300.0
FOUNDER, PAUSED, RESTARTED = "founder", "paused", "restarted"
REWARDS = """
def correct(completions, answer, **columns):
    for text in completions:
        print(f"{text!r:.<2000}", flush=True)
    return [float(text == right) for text, right in zip(completions, answer)]
"""


class Sample(NamedTuple):
    minute: float
    node: str
    process: str
    values: dict[str, float]


class Soak:
    def __init__(self, processes: Processes, say: Say) -> None:
        self._processes = processes
        self._say = say
        self._daemons: dict[str, subprocess.Popen] = {}
        self._invite = ""
        self._began = time.monotonic()
        self.samples: list[Sample] = []
        self.counts = Counter[str]()

    @property
    def minute(self) -> float:
        return (time.monotonic() - self._began) / 60

    def start(self) -> None:
        root = self._processes.root
        for name in (FOUNDER, PAUSED, RESTARTED):
            home = Home.locate(root / name)
            home.create()
            home.config_file.write_text(f'[storage]\ncache = "{LIMIT_MB}MB"\n')
        recipe = tomlkit.parse(plain_recipe("addition")[1]).unwrap()
        recipe["learner"] |= {"max_in_flight": 2, "longest_wait_s": 5.0}
        recipe["reward"] = {"file": "rewards.py", "hash": source_hash(REWARDS.encode()), "functions": ["correct"]}
        (root / "rewards.py").write_text(REWARDS)
        (root / "soak.toml").write_text(tomlkit.dumps(recipe))
        consent.store(Home.locate(root / FOUNDER), REWARDS.encode())
        self._p2prl(FOUNDER, "swarm", "create", str(root / "soak.toml"), "--name", "soak")
        self._daemons[FOUNDER] = self._processes.daemon(FOUNDER, "learner", recipe="soak", options=["--trust-code"])
        self._wait(FOUNDER, lambda status: status.swarm.addresses)
        self._invite = json.loads(self._p2prl(FOUNDER, "invite", "--json"))["invite"]
        for name in (PAUSED, RESTARTED):
            self._daemons[name] = self._processes.daemon(name, "rollout", recipe=self._invite)

    def pause(self) -> None:
        self._p2prl(PAUSED, "pause")
        self.watch_until(self.minute + 0.15)
        self._p2prl(PAUSED, "resume")
        self.counts["pauses"] += 1

    def restart(self) -> None:
        self._daemons[RESTARTED].kill()
        self._daemons[RESTARTED].wait()
        self._daemons[RESTARTED] = self._processes.daemon(RESTARTED, "rollout", recipe=self._invite)
        self.counts["restarts"] += 1

    def change_recipe(self) -> None:
        self.counts["changes of recipe"] += 1
        setting = f"learner.learning_rate={1e-4 / self.counts['changes of recipe']}"
        swarm = json.loads(self._p2prl(FOUNDER, "recipe", "continue", "--set", setting, "--json"))["swarm"]
        for name in self._daemons:
            self._wait(name, lambda status: status.swarm.id == swarm)

    def expect_training(self) -> None:
        """A swarm that has stopped working would be flat too."""
        before = self._wait(FOUNDER, lambda status: True).training.step
        for name in (PAUSED, RESTARTED):
            status = self._wait(name, lambda status: status.training.step > before and status.given.admitted)
            self.counts["versions"] = status.training.step
        newest = {(each.node, each.process): each.values for each in self.samples[-50:]}
        usage = (
            f"{name} {newest[name, 'daemon']['memory (MB)']:.0f} MB of memory, "
            f"{newest[name, 'home']['disk (MB)']:.0f} on disk"
            for name in self._daemons
        )
        self._say(f"version {self.counts['versions']}: {'; '.join(usage)}")

    def watch_until(self, minute: float) -> None:
        while self.minute < minute:
            self._watch()

    def _wait(self, name: str, holds: Callable[[Status], object]) -> Status:
        deadline = time.monotonic() + PATIENCE_S
        while not ((status := read_status(self._processes.root / name)) and holds(status)):
            if time.monotonic() > deadline:
                raise P2prlError(f"the node {name} is stuck. Its log ends with:\n{self._processes.log_of(name)}")
            self._watch()
        return status

    def _watch(self) -> None:
        time.sleep(SAMPLE_S)
        for name, daemon in self._daemons.items():
            if daemon.poll() is not None:
                raise P2prlError(f"the node {name} has ended. Its log ends with:\n{self._processes.log_of(name)}")
            self.samples += self._measure(name, psutil.Process(daemon.pid))

    def _measure(self, name: str, daemon: psutil.Process) -> Iterator[Sample]:
        """Processes of one kind are added up, so that forgotten ones show. `du` measures the disk, not the node's code."""
        totals = defaultdict[str, Counter](Counter)
        for process in (daemon, *daemon.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                values = {
                    "memory (MB)": process.memory_info().rss / 1e6,
                    "open files": process.num_fds(),
                    "threads": process.num_threads(),
                }
                totals["daemon" if process is daemon else label(process)].update(values)
        yield from (Sample(self.minute, name, process, dict(values)) for process, values in totals.items())
        used = subprocess.run(["du", "-sk", self._processes.root / name], capture_output=True, check=False).stdout
        yield Sample(self.minute, name, "home", {"disk (MB)": int(used.split()[0]) * 1024 / 1e6})

    def _p2prl(self, name: str, *words: str) -> str:
        command = [sys.executable, "-P", "-m", "p2prl", "--home", str(self._processes.root / name), *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
        if done.returncode:
            raise P2prlError(f"`p2prl {' '.join(words)}` failed: {done.stderr}")
        return done.stdout


def run_swarm(minutes: float, every: float, say: Say) -> Soak:
    with Processes() as processes:
        soak = Soak(processes, say)
        soak.start()
        for number, event in enumerate(itertools.cycle((soak.pause, soak.change_recipe, soak.restart)), 1):
            soak.watch_until(min(minutes, number * every / 3))
            soak.expect_training()
            if soak.minute >= minutes:
                break
            event()
        return soak
