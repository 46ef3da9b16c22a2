"""Show the demo's progress: a live table on a terminal, else a line every few seconds.

Progress goes to stderr, so that stdout holds the summary alone.
"""

import sys
from typing import TYPE_CHECKING

import msgspec

from p2prl.cli.demo.nodes import SILENT
from p2prl.cli.render import echo, format_duration, learner_lines, reward, sanitise, size
from p2prl.telemetry.status import Status

if TYPE_CHECKING:
    from rich.table import Table

LINES_EVERY_S = 5.0
FEW_GROUPS = 64  # trained groups below which `Snapshot.reward` is cautious
BAR_CHARS = 16
LEFT_ALIGNED = ("  node", "state", "version")
RIGHT_ALIGNED = ("groups", "tok/s", "peers", "out", "in")


class Snapshot(msgspec.Struct, frozen=True):
    """The swarm at one moment. `notes` says what has happened so far."""

    elapsed_s: float
    target: float
    page: str
    statuses: tuple[Status, ...]
    notes: tuple[str, ...] = ()

    @property
    def furthest(self) -> Status:
        return max(self.statuses, key=lambda status: status.training.step)

    @property
    def learners(self) -> list[str]:
        return learner_lines(self.furthest, {status.node.peer_id: status.node.name for status in self.statuses})

    @property
    def reward(self) -> float:
        """The reward that counts towards the target.

        Early on, `reward_first` and `reward_last` are the means of the run's two halves. One half is too noisy then, so
        the whole run's mean must reach the target too.
        """
        training = self.furthest.training
        last = training.reward_last or 0.0
        if training.num_groups >= FEW_GROUPS:
            return last
        return min(last, (last + (training.reward_first or 0.0)) / 2)


class Lines:
    def __init__(self) -> None:
        self._next_s = 0.0
        self._num_notes = 0
        self._page = ""

    def say(self, text: str) -> None:
        echo(text, err=True)

    def show(self, snapshot: Snapshot) -> None:
        for note in snapshot.notes[self._num_notes :]:
            self.say(note)
        self._num_notes = len(snapshot.notes)
        if snapshot.elapsed_s < self._next_s:
            return
        if self._next_s == 0.0:
            self.say(
                "For each node, v is its version of the model and g counts its groups of attempts. The node with * leads."
            )
        self._next_s = snapshot.elapsed_s + LINES_EVERY_S
        if snapshot.page != self._page:  # a login code works once, for a minute
            self._page = snapshot.page
            self.say(f"Watch it in a browser: {snapshot.page}")
        parts = [
            "no reply yet"
            if status == SILENT
            else f"{'*' if status.swarm.role == 'leader' else ' '}v{status.training.step:<4}{status.given.groups:>5}g"
            for status in snapshot.statuses
        ]
        self.say(
            f"{snapshot.elapsed_s:5.0f} s  reward {reward(snapshot.furthest.training.reward_last):>5}  {'  '.join(parts)}"
        )

    def close(self) -> None: ...


class LiveTable:
    def __init__(self) -> None:
        from rich.console import Console  # some 50 ms
        from rich.live import Live

        self._live = Live(console=Console(stderr=True), auto_refresh=False)
        self._live.start()

    def say(self, text: str) -> None:
        self._live.console.print(text, markup=False, highlight=False)

    def show(self, snapshot: Snapshot) -> None:
        self._live.update(table_of(snapshot), refresh=True)

    def close(self) -> None:
        self._live.stop()


View = Lines | LiveTable


def open_view() -> View:
    return LiveTable() if sys.stderr.isatty() else Lines()


def table_of(snapshot: Snapshot) -> Table:
    """Return the reward on its way to the target, then a row for each node."""
    from rich.markup import escape
    from rich.table import Table

    training = snapshot.furthest.training
    done = round(BAR_CHARS * min(1.0, snapshot.reward / snapshot.target)) if snapshot.target else BAR_CHARS
    title = (
        f"reward {reward(training.reward_first)} -> {reward(training.reward_last)} of {snapshot.target:g}  "
        f"{'#' * done}{'.' * (BAR_CHARS - done)}  {training.step} versions in {format_duration(snapshot.elapsed_s)}"
    )
    caption = "\n".join((*map(escape, snapshot.learners), f"page: {snapshot.page}", *snapshot.notes[-4:]))
    table = Table(
        title=title, caption=caption, title_justify="left", caption_justify="left", title_style="bold", box=None
    )
    for name in (*LEFT_ALIGNED, *RIGHT_ALIGNED):
        table.add_column(name, justify="left" if name in LEFT_ALIGNED else "right", no_wrap=True)
    for index, status in enumerate(snapshot.statuses):
        if status == SILENT:
            table.add_row(f"  node{index}", "no reply yet", style="dim")
            continue
        leads = status.swarm.role == "leader"
        table.add_row(
            f"{'*' if leads else ' '} {escape(sanitise(status.node.name))}", status.state.now, status.swarm.policy_version,
            str(status.given.groups), f"{status.rates.rollout_tokens_per_s:.0f}", str(status.swarm.peers_alive),
            size(sum(status.traffic.sent.values())), size(sum(status.traffic.received.values())),
            style="bold" if leads else "",
        )  # fmt: skip
    return table
