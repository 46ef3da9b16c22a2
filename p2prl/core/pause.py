"""Hold back a node that is paused by its user's limits, is stopping or has a full disk.

This object alone changes the limits, and saves them before they count. A change has an effect at once.
"""

import asyncio
from pathlib import Path

import msgspec

from p2prl.config import limits
from p2prl.config.hours import describe_hours, parse_hours
from p2prl.config.limits import Facts, Limits, Rest
from p2prl.errors import ConfigError, StoreError
from p2prl.runtime import wsl
from p2prl.runtime.clock import Clock
from p2prl.runtime.program import as_typed
from p2prl.telemetry.node_log import NodeLog
from p2prl.telemetry.status import LimitRow, LimitsReport, rfc3339

END_S = 0.5  # that a child process has at rest, before it is killed: its memory must be free soon
HAND_OVER_S = 30.0  # a paused node still uploads: its newest version may be nowhere else
WHY = {  # code of a reason to wait -> words; those of a `Rest` say more
    "draining": "it finishes its work before it stops",
    "disk_full": "the disk is full",
    "waiting_for_learner": "enough rollouts are queued for the learner",
    "resting_until_more_groups_are_needed": "the learner takes no more rollouts from this machine for now",
    "catching_up": "its model is too old for the learner until it has downloaded newer versions",
    "evaluating": "the learner has enough rollouts for now",
}


class Pause:
    """`file` keeps the limits."""

    def __init__(self, log: NodeLog, clock: Clock, file: Path) -> None:
        self._log = log
        self._clock = clock
        self._file = file
        self.draining = False
        self.disk_full = False
        self.limits = read_limits(file)
        self.facts = Facts()
        self.rest: Rest | None = None  # by the limits
        self._hold: Rest | None = None
        self._rests_since = 0.0
        self._changed = asyncio.Event()
        self._decide()

    @property
    def reason(self) -> str:
        """Return "draining", "disk_full", a code of `limits.CODES`, or "" when the node works."""
        if self.draining:
            return "draining"
        return "disk_full" if self.disk_full else self.rest.code if self.rest else ""

    @property
    def saves_traffic(self) -> bool:
        """Whether to follow no new versions."""
        return self.disk_full or self.rest is not None

    @property
    def uploads(self) -> bool:
        """Whether peers get files from this node."""
        return self.rest is None or self._clock.monotonic() - self._rests_since < HAND_OVER_S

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

    def hold(self, why: str) -> None:
        """Rest because the swarm went on in a successor that this node can't follow; "" ends that."""
        self._hold = Rest("successor", why) if why else None
        self._decide()

    # -- the user's limits ------------------------------------------------------------------------------------------

    def limit(self, changes: dict[str, str]) -> None:
        """Set some limits. Raises ConfigError."""
        self._keep(limits.changed(self.limits, changes))

    def pause(self, time: str) -> None:
        """Rest for a time: "2h", "until 22:00", or "" until `resume`. Raises ConfigError."""
        self._keep(limits.paused(self.limits, time, self._clock.unix()))

    def resume(self) -> None:
        """End the user's pause. Other limits stay."""
        self._keep(limits.resumed(self.limits))

    def learn(self, facts: Facts) -> None:
        """Take what the machine tells now."""
        self.facts = facts
        self._decide()

    def report(self) -> LimitsReport:
        return report(self.limits, self.facts, self.rest)

    async def until(self, is_paused: bool) -> None:
        """Return when the node is paused by its limits, or when it does not."""
        while (self.rest is not None) != is_paused:
            await self._changed.wait()

    def _keep(self, made: Limits) -> None:
        save_limits(self._file, made)
        self.limits = made
        self._decide()

    def _decide(self) -> None:
        before = self.rest
        self.rest = limits.decide(self.limits, self.facts, self._clock.unix()) or self._hold
        if (before is None) == (self.rest is None):
            return
        if self.rest is not None:
            self._rests_since = self._clock.monotonic()
            self._log.info("the node is paused", why=self.rest.why)
        else:
            self._log.info("the node works again")
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()


def report(made: Limits, facts: Facts = Facts(), rest: Rest | None = None) -> LimitsReport:
    """Describe the limits for the page and the command line."""
    notes = {"hours": f"the node works {describe_hours(parse_hours(made.hours))}"} if made.hours else {}
    if made.idle and wsl.wsl_version():
        notes["idle"] = as_typed(wsl.IDLE)
    elif facts.sees_input is False:
        notes["idle"] = "this system does not tell when somebody types: only other programs count"
    if made.temperature and facts.celsius is None:
        notes["temperature"] = "no thermometer was found"
    return LimitsReport(
        limits=tuple(
            LimitRow(name=name, value=getattr(made, name), text=text, example=example, note=notes.get(name, ""))
            for name, (text, example) in limits.HELP.items()
        ),
        rests=rest.why if rest else "",
        until=rfc3339(rest.until) if rest and rest.until else None,
    )


def read_limits(file: Path) -> Limits:
    """Return the saved limits. Raises ConfigError: a node that can't read them must not work as if there were none."""
    try:
        found = msgspec.json.decode(file.read_bytes(), type=Limits)
        limits.check(found)
        return found
    except FileNotFoundError:
        return Limits()
    except (OSError, msgspec.MsgspecError, ConfigError) as error:
        raise ConfigError(f"can't read your limits in {file}: {error}. Delete the file, then set them again") from None


def save_limits(file: Path, made: Limits) -> None:
    """Replace the file as a whole. Raises StoreError."""
    staged = file.with_suffix(".staged")
    try:
        staged.write_bytes(msgspec.json.encode(made))
        staged.replace(file)
    except OSError as error:
        raise StoreError(f"can't save the limits in {file}: {error.strerror}. Free some disk space") from None
