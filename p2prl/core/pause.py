"""Tracks why a node isn't working: its user's resource limits, a shutdown, a full disk, or a swarm that does not need it.

Only `Pause` changes the limits. A change takes effect immediately, even if it can only be saved later.
"""

import asyncio
from pathlib import Path

import msgspec

from p2prl.config import limits
from p2prl.config.hours import describe_hours, parse_hours
from p2prl.config.limits import Limits, PauseReason, SensorReadings
from p2prl.errors import ConfigError, StoreError
from p2prl.runtime import wsl
from p2prl.runtime.clock import Clock
from p2prl.runtime.paths import replace_file
from p2prl.telemetry.node_log import NodeLog
from p2prl.telemetry.status import LimitRow, LimitsReport, rfc3339

END_S = 0.5  # grace period before a paused node kills a child process; short, to free its memory quickly
HAND_OVER_S = 30.0  # a paused node keeps uploading this long, since it may have the only copy of the newest version
UNSAVED = "limits_unsaved"
NOT_NEEDED = PauseReason(
    "not_needed",
    "the swarm has enough computers, or checks other newcomers first; this one has unloaded the model until it is called",
)
WHY = {  # status text by reason code; a pause caused by the limits has its own, in `PauseReason.why`
    "draining": "it finishes its work before it stops",
    "disk_full": "the disk is full",
    "waiting_for_learner": "enough rollouts are queued for the learner",
    "resting_until_more_groups_are_needed": "the learner takes no more rollouts from this machine for now",
    "others_are_fresher": "faster machines supply enough rollouts for now, so this one works only now and then",
    "catching_up": "its model is too old for the learner until it has downloaded newer versions",
    "finished": "the run has reached its last version",
    "outdated": "the run has the rules of an earlier release, so this node only serves its weights",
    "evaluating": "the learner has enough rollouts for now",
}


class Pause:
    """The node's pause state. The limits are stored in `file`."""

    def __init__(self, log: NodeLog, clock: Clock, file: Path) -> None:
        self._log = log
        self._clock = clock
        self._file = file
        self.draining = False
        self.disk_full = False
        self.limits = read_limits(file)
        self.facts = SensorReadings()  # the latest readings of the machine
        self.current: PauseReason | None = None  # the current pause, caused by the limits or by `hold`
        self._successor_pause: PauseReason | None = None
        self._is_unneeded = False
        self._paused_since = 0.0
        self._changed = asyncio.Event()
        self._update()

    @property
    def reason(self) -> str:
        """Return "draining", "disk_full", a code of `limits.CODES`, or "" when the node works."""
        if self.draining:
            return "draining"
        return "disk_full" if self.disk_full else self.current.code if self.current else ""

    @property
    def is_resting(self) -> bool:
        """Whether the node is paused only because the swarm does not need it."""
        return self.current == NOT_NEEDED

    @property
    def is_available(self) -> bool:
        """Whether the node works, or would if the leader called it."""
        return self.current is None or self.is_resting

    @property
    def saves_traffic(self) -> bool:
        """Whether to stop downloading new versions."""
        return self.disk_full or self.current is not None

    @property
    def uploads(self) -> bool:
        """Whether this node offers its versions and groups to peers."""
        return self.current is None or self._clock.monotonic() - self._paused_since < HAND_OVER_S

    @property
    def refuses_streams(self) -> bool:
        """Whether the user's pause or limit forbids every upload. A node that the swarm paused still helps newcomers in."""
        return not self.uploads and self.current not in (NOT_NEEDED, self._successor_pause)

    def drain(self) -> None:
        """Start no new work from now on."""
        self.draining = True

    def disk(self, full: bool, message: str, fix: str) -> None:
        """Pause while the disk is full, with a notice of `message` and `fix`."""
        if full:
            self._log.notice("disk_full", message, fix, "error")
        elif self._log.clear("disk_full"):
            self._log.info("the disk has room again")
        self.disk_full = full
        if UNSAVED in self._log.notices:
            self._save()

    def hold(self, why: str) -> None:
        """Pause because the swarm moved to a changed recipe that this node can't run. "" lifts the pause."""
        self._successor_pause = PauseReason("successor", why) if why else None
        self._update()

    def rest(self, is_unneeded: bool) -> None:
        """Pause while the leader of a public swarm needs no work from this node."""
        if is_unneeded != self._is_unneeded:
            self._is_unneeded = is_unneeded
            self._update()

    # -- the user's limits ------------------------------------------------------------------------------------------

    def limit(self, changes: dict[str, str]) -> None:
        """Set some limits. Raises ConfigError."""
        self._save_and_apply(limits.changed(self.limits, changes))

    def pause(self, time: str) -> None:
        """Pause for "2h", "until 22:00", or with "" until `resume`. Raises ConfigError."""
        self._save_and_apply(limits.paused(self.limits, time, self._clock.unix()))

    def resume(self) -> None:
        """End the user's pause. Other limits stay."""
        self._save_and_apply(limits.resumed(self.limits))

    def read_again(self) -> None:
        """Adopt what a command has saved while the node's API did not answer yet. Raises ConfigError."""
        self.limits = read_limits(self._file)
        self._update()

    def update_readings(self, facts: SensorReadings) -> None:
        """Re-evaluate the limits against new readings of the machine."""
        self.facts = facts
        self._update()

    def report(self) -> LimitsReport:
        return report(self.limits, self.facts, self.current)

    async def until(self, is_paused: bool) -> None:
        """Wait until the node is paused or, if `is_paused` is false, until the pause ends."""
        while (self.current is not None) != is_paused:
            await self._changed.wait()

    def _save_and_apply(self, new_limits: Limits) -> None:
        self.limits = new_limits
        self._update()
        self._save()

    def _save(self) -> None:
        try:
            save_limits(self._file, self.limits)
            self._log.clear(UNSAVED)
        except StoreError as error:
            text = f"your last change of the pause or the limits applies, but a restart would undo it: {error}"
            self._log.notice(UNSAVED, text, "the node saves it by itself as soon as it can")

    def _update(self) -> None:
        before = self.current
        by_swarm = self._successor_pause or (NOT_NEEDED if self._is_unneeded else None)
        self.current = limits.decide(self.limits, self.facts, self._clock.unix()) or by_swarm
        if (before is None) == (self.current is None):
            return
        if self.current is not None:
            self._paused_since = self._clock.monotonic()
            self._log.info("the node rests" if self.is_resting else "the node is paused", why=self.current.why)
        else:
            self._log.info("the node has resumed")
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()


def report(
    user_limits: Limits, facts: SensorReadings = SensorReadings(), rest: PauseReason | None = None
) -> LimitsReport:
    """Describe the limits for the web page and the command line. `rest` is the current pause, if any."""
    notes = {"hours": f"the node works {describe_hours(parse_hours(user_limits.hours))}"} if user_limits.hours else {}
    if user_limits.idle and wsl.wsl_version():
        notes["idle"] = wsl.IDLE
    elif facts.sees_input is False:
        notes["idle"] = "this system does not tell when somebody types: only other programs count"
    if user_limits.temperature and facts.celsius is None:
        notes["temperature"] = "no thermometer was found"
    notes["helper"] = "A helper needs more memory, and uploads a gradient for each step, which can be gigabytes a day."
    return LimitsReport(
        limits=tuple(
            LimitRow(name=name, value=getattr(user_limits, name), text=text, example=example, note=notes.get(name, ""))
            for name, (text, example) in limits.HELP.items()
        ),
        rests=rest.why if rest else "",
        until=rfc3339(rest.until) if rest and rest.until else None,
    )


def read_limits(file: Path) -> Limits:
    """Return the saved limits. Raises ConfigError: a node that can't read them must not work as if there were none."""
    try:
        saved = msgspec.json.decode(file.read_bytes(), type=Limits)
        limits.check(saved)
        return saved
    except FileNotFoundError:
        return Limits()
    except (OSError, msgspec.MsgspecError, ConfigError) as error:
        raise ConfigError(f"can't read your limits in {file}: {error}. Delete the file, then set them again") from None


def save_limits(file: Path, user_limits: Limits) -> None:
    """Replace the file atomically. Raises StoreError."""
    replace_file(file, msgspec.json.encode(user_limits))
