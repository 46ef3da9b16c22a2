"""One stretch of an endurance run: start the nodes, disturb them on schedule, and stop them.

The journal says what has happened, so a later stretch goes on from there, also on another machine.
"""

import json
import shutil
import time
from pathlib import Path
from typing import Any, cast

from benchmarks.endurance.nodes import FOUNDER, FRIENDS, JOURNAL, Nodes, command
from benchmarks.endurance.records import Disturbance, Entry, Event, Trained, Usage, groups_by_age, stale_share
from benchmarks.harness.report import Say, add_line, read_lines
from p2prl.errors import P2prlError
from p2prl.telemetry.status import Status

# Each disturbance follows the previous one after this share of the run. Of 2,000 versions, the friends miss more than a node
# keeps manifests for. The long gap shows whether memory grows.
SCHEDULE: tuple[tuple[float, Disturbance], ...] = (
    (0.06, "leader killed"),
    (0.08, "leader killed"),
    (0.08, "friends leave"),
    (0.22, "friends return"),
    (0.06, "leader killed"),
    (0.42, "leader killed"),
)
NUM_EXPORTS = 10
EXPORTS = "exports"
DOWN_VERSIONS = 3  # A killed node starts again when the others have made this many versions.
POLL_S = 2.0
STALLED_MINUTES = 15


def read_journal(folder: Path) -> list[Entry]:
    return read_lines(folder / JOURNAL, cast(Any, Entry))


def exported_versions(folder: Path) -> list[int]:
    return sorted(int(path.name) for path in (folder / EXPORTS).glob("*") if path.name.isdecimal())


class Stretch:
    def __init__(self, nodes: Nodes, folder: Path, last_version: int, is_adapter: bool, say: Say) -> None:
        self._nodes = nodes
        self._folder = folder
        self._last_version = last_version
        self._export_options = ["--adapter"] if is_adapter else []
        self._say = say
        earlier = [entry for entry in read_journal(folder) if not isinstance(entry, Trained)]
        disturbances = {what for _, what in SCHEDULE}
        self._done = [entry for entry in earlier if isinstance(entry, Event) and entry.what in disturbances]
        self._version = earlier[-1].version if earlier else 0
        self._began_s = time.monotonic() - (60 * earlier[-1].minute if earlier else 0)
        self._advanced_minute = self._minute
        self._measured_minute = self._minute
        self._down_until = 0
        self._warnings = set[tuple[str, str]]()

    @property
    def _minute(self) -> float:
        return round((time.monotonic() - self._began_s) / 60, 2)

    def run(self, minutes: float) -> None:
        end = self._minute + minutes
        self._record(Event(self._version, self._minute, "start"))
        self._nodes.start(FOUNDER)
        while self._minute < end and self._last_version not in exported_versions(self._folder):
            time.sleep(POLL_S)
            statuses = self._nodes.statuses()
            steps = {name: status.training.step for name, status in statuses.items() if status.swarm.role == "leader"}
            leader = max(steps, key=steps.__getitem__, default="")
            self._observe(statuses, leader)
            if any(status.swarm.invite for status in statuses.values()):
                self._start_missing()
            if leader:
                self._export(leader, statuses[leader].training.step)
            if leader and sum(status.ready for status in statuses.values()) == len(self._present()):
                self._disturb(leader)
        self._record(Event(self._version, self._minute, "stop"))
        for name in sorted(self._nodes.running, key=lambda name: name == FOUNDER):
            self._nodes.stop(name)

    def _present(self) -> tuple[str, ...]:
        are_friends_away = self._done and self._done[-1].what == "friends leave"
        return (FOUNDER,) if are_friends_away else (FOUNDER, *FRIENDS)

    def _start_missing(self) -> None:
        for name in self._present():
            if name not in self._nodes.running and self._version >= self._down_until:
                self._nodes.start(name)

    def _observe(self, statuses: dict[str, Status], leader: str) -> None:
        head = statuses[leader].training.step if leader else self._version
        if head < self._version:
            self._record(Event(self._version, self._minute, "head fell", f"to {head}, led by {leader}"))
        if head != self._version:
            self._version = head
            self._advanced_minute = self._minute
        if self._minute > self._advanced_minute + STALLED_MINUTES:
            raise P2prlError(f"the swarm has stalled at version {self._version}. Its homes are in {self._folder}")
        for name, status in statuses.items():
            for item in status.health:
                if (name, item.code) not in self._warnings:
                    self._warnings.add((name, item.code))
                    self._record(Event(self._version, self._minute, "warning", f"{name}: {item.code}"))
        if leader and self._minute >= self._measured_minute + 1:
            self._measured_minute = self._minute
            memory = {name: self._nodes.memory_mb(name) for name in statuses}
            add_line(self._folder / JOURNAL, Usage(self._version, self._minute, leader, memory))
            reward = statuses[leader].training.reward_last or 0.0
            stale = stale_share(groups_by_age(read_journal(self._folder)))
            num_ready = sum(status.ready for status in statuses.values())
            self._say(
                f"version {self._version} of {self._last_version}: a reward of {reward:.2f}, {stale:.0%} stale groups "
                f"so far, {num_ready} nodes ready, led by {leader}"
            )

    def _export(self, leader: str, head: int) -> None:
        """Keep a version from each tenth of the run, since nodes delete old ones."""
        newest = max(exported_versions(self._folder), default=0)
        if NUM_EXPORTS * head // self._last_version > NUM_EXPORTS * newest // self._last_version:
            unnamed = self._folder / EXPORTS / f"from-{head}"
            try:
                export = json.loads(command(self._folder / leader, "export", unnamed, "--json", *self._export_options))
            except P2prlError as error:
                self._record(Event(head, self._minute, "warning", f"the export will be tried again: {error}"))
                shutil.rmtree(unnamed, ignore_errors=True)
                return
            unnamed.rename(unnamed.with_name(str(export["step"])))

    def _disturb(self, leader: str) -> None:
        if len(self._done) == len(SCHEDULE):
            return
        share, what = SCHEDULE[len(self._done)]
        due = (self._done[-1].version if self._done else 0) + share * self._last_version
        if not due <= self._version < self._last_version:
            return
        self._done.append(Event(self._version, self._minute, what, f"led by {leader}"))
        self._record(self._done[-1])
        if what == "leader killed":
            self._nodes.kill(leader)
            self._down_until = self._version + DOWN_VERSIONS
        elif what == "friends leave":
            for name in FRIENDS:
                self._nodes.stop(name)

    def _record(self, event: Event) -> None:
        add_line(self._folder / JOURNAL, event)
        self._say(f"version {event.version}: {event.what}" + (f" ({event.detail})" if event.detail else ""))
