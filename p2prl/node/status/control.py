"""Serves the requests of the web page and the command line to a node."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

import msgspec

from p2prl.environments.display import Reading
from p2prl.errors import ConfigError, P2prlError
from p2prl.evaluation.curves.curves import recipe_changes
from p2prl.groups.eval_samples import MAX_PROMPTS
from p2prl.node.achievement import most_improved
from p2prl.node.curve import plotted
from p2prl.node.loops import Loops
from p2prl.node.report import examples_of, make_report
from p2prl.node.run_rows import run_rows
from p2prl.node.status import status as snapshot
from p2prl.node.status.credit import Credits
from p2prl.node.status.helper_rows import helpers_report
from p2prl.node.status.peer_rows import peer_rows
from p2prl.node.status.usage import UsageMeter
from p2prl.node.storage.stored_versions import read_versions
from p2prl.node.stores import Stores
from p2prl.peers.cards import swarm_card
from p2prl.telemetry import figures, status
from p2prl.telemetry.logs import LogLine, Logs
from p2prl.telemetry.report import Report
from p2prl.versions.chain.credit import Credit, step_row

LEAVE_S = 10.0  # to finish running work
MAX_HEADS = 1024
ROWS_AT_ONCE = 128  # of the table of peers; other tasks run in between


@dataclass(frozen=True)
class Launcher:
    """What only the command that starts a node knows and can do."""

    recipe_title: str
    setting_origins: dict[str, str]
    list_swarms: Callable[[], list[status.SwarmRow]]
    search_swarms: Callable[[], list[status.SwarmRow]]  # This asks the IPFS network, and raises ConfigError.
    check_swarm: Callable[[str], object]  # This raises ConfigError for a swarm that nobody could join.


class Control:
    """Implements `web.app.Commands`."""

    def __init__(
        self,
        stores: Stores,
        loops: Loops,
        logs: Logs,
        launcher: Launcher,
        *,
        stop: Callable[[float], None],
        child_pids: Callable[[], list[int]],
        home_bytes: Callable[[], int],
    ) -> None:
        self._stores = stores
        self._context = stores.context
        self._loops = loops
        self._logs = logs
        self._launcher = launcher
        self._child_pids = child_pids
        self._home_bytes = home_bytes
        self.stop = stop
        self._series = figures.Series()
        self._credits = Credits(
            stores.evaluation.table,
            [link.parent.swarm_id for link in stores.context.lineage.path_to(stores.context.swarm)],
        )
        self._heads = deque[tuple[float, int]](maxlen=MAX_HEADS)  # when this node first saw each step, and the step
        self._usage = UsageMeter()
        self._searching = asyncio.Lock()
        self.next_swarm = ""  # `p2prl run` joins this swarm after the node has ended.

    def invite(self) -> str:
        return self._loops.peers.meeting.invite()

    def record(self, current: status.Status) -> None:
        """Add a row to the time series."""
        self._series.record(self._context.unix(), figures.values(current))
        step = self._stores.leadership.newest.step
        if not self._heads or self._heads[-1][1] != step:
            self._heads.append((self._context.now(), step))

    def series(self, names: tuple[str, ...], since_s: float, points: int) -> dict[str, list[float | None]]:
        return self._series.columns(names, self._context.unix() - since_s, points)

    async def curve(self) -> dict[str, list[float | None]]:
        evaluation = self._stores.evaluation
        return await asyncio.to_thread(plotted, evaluation.curves(), evaluation.results.base)

    def steps(self, limit: int) -> list[status.StepRow]:
        return [step_row(manifest) for _, manifest in islice(self._stores.versions.history(), limit)][::-1]

    def changes(self) -> tuple[status.Change, ...]:
        return recipe_changes(self._context.lineage)

    async def runs(self) -> list[status.RunRow]:
        return await asyncio.to_thread(run_rows, self._context.home)

    async def report(self, run: str) -> Report:
        """Report on a run of this home, by default this one, for whose completions the leader may be asked."""
        report = await asyncio.to_thread(lambda: make_report(read_versions(self._context.home, run)))
        samples = self._loops.samples
        if report.examples or samples is None or not self._context.recipe.root_id.hex().startswith(report.id):
            return report
        reading = await samples.compare(None, 0, "", MAX_PROMPTS)
        return msgspec.structs.replace(report, examples=examples_of(reading.groups))

    async def usage(self) -> status.Usage:
        return await asyncio.to_thread(self._usage.read, self._child_pids())

    async def peers(self) -> list[status.PeerRow]:
        rows = []
        for number, row in enumerate(peer_rows(self._stores, self._heads), 1):
            rows.append(row)
            if number % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return rows

    def members(self) -> status.MembersReport:
        members = self._context.members
        if members is None:
            return status.MembersReport()
        return status.MembersReport(owner=members.owner, members=members.known(), removed=members.former())

    def revoke(self, keep: tuple[str, ...], remove: tuple[str, ...]) -> None:
        """Replace the invite, and give the new secret to `keep` alone."""
        context = self._context
        if context.members is None:
            raise ConfigError(f"this swarm has no owner. Use: {context.home.command} swarm revoke")
        context.members.refresh()
        context.members.check_owner(context.me)
        if set(keep) - context.members.known().keys():
            raise ConfigError("the members have changed meanwhile. Choose again who stays")
        context.members.replace_secret(context.identity, context.unix(), keep, remove)

    def helpers(self) -> status.HelpersReport:
        return helpers_report(self._stores)

    def sign_helpers(self, accept: tuple[str, ...], revoke: tuple[str, ...]) -> None:
        context = self._context
        if (founder := context.founder_key()) is None:
            raise ConfigError(
                f"the founder's key is not in this home. Use: {context.home.command} swarm accept --key FILE"
            )
        context.helpers.sign(founder, context.unix(), accept, revoke)

    def weights(self) -> status.WeightsReport:
        report = snapshot.weights_report(self._stores)
        best = snapshot.best_here(self._stores, report.versions)
        return msgspec.structs.replace(report, best=best, home_bytes=self._home_bytes())

    def logs(self, level: str, component: str, since_s: float, limit: int) -> list[LogLine]:
        return self._logs.tail(level, component, since_s, limit)

    async def answers(
        self, order: str, step: int | None, peer: str, task: str, limit: int, beside: int | None
    ) -> Reading:
        """Return sample completions of a version, compared with those of version `beside` if that is given."""
        samples = self._loops.samples
        if samples and beside is not None:
            return await samples.compare(step, beside, task, limit)
        return await samples.read(order, step, peer, task, limit) if samples else Reading(note="the node is starting")

    async def picture(self, name: str) -> bytes:
        """Return an image that a prompt names, as a PNG file."""
        if self._loops.samples is None:
            raise P2prlError("the node is starting; try again")
        return await self._loops.samples.picture(name)

    async def improvement(self) -> status.BeforeAndAfter | None:
        """Return a prompt as the model answered it when this node joined, and now. The leader may be asked for the texts."""
        samples = self._loops.samples
        start = self._stores.achievement.start
        if samples is None or start is None:
            return None
        return most_improved((await samples.compare(None, start.evaluation.step, "", MAX_PROMPTS)).groups)

    async def credit(self) -> dict[str, Credit]:
        """Return how much of the training data this node contributed, "today" and "ever"."""
        return await asyncio.to_thread(self._credits.read, self._context.unix())

    def limits(self) -> status.LimitsReport:
        return self._context.pause.report()

    def limit(self, changes: dict[str, str]) -> None:
        """Change the owner's resource limits."""
        self._context.pause.limit(changes)

    def pause(self, time: str) -> None:
        self._context.pause.pause(time)

    def resume(self) -> None:
        self._context.pause.resume()

    async def swarms(self) -> list[status.SwarmRow]:
        return await asyncio.to_thread(self._launcher.list_swarms)

    async def search_swarms(self) -> list[status.SwarmRow]:
        """Search the IPFS network for public swarms. The request is the owner's consent to using that network."""
        async with self._searching:
            return await asyncio.to_thread(self._launcher.search_swarms)

    async def join(self, swarm: str) -> None:
        """Leave this swarm for another one."""
        await asyncio.to_thread(self._launcher.check_swarm, swarm)
        self.next_swarm = swarm
        self.stop(LEAVE_S)

    def config(self) -> list[status.ConfigValue]:
        sections = self._context.config.model_dump(mode="json")
        values = {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}
        return [
            status.ConfigValue(key=key, value=value, origin=self._launcher.setting_origins.get(key, "default"))
            for key, value in values.items()
        ]

    def recipe(self) -> dict[str, object]:
        """Return the recipe's settings with its title, and with the address of the swarm's public page or ""."""
        context = self._context
        listed = swarm_card(context.home, context.recipe, context.unix())
        page = listed.card.page if listed else ""
        return {
            "title": (listed and listed.card.task) or self._launcher.recipe_title,
            "page": page,
            **context.recipe.model_dump(mode="json", by_alias=True),
        }

    async def doctor(self) -> status.DoctorReport:
        levels = {"warning": "warn", "error": "fail"}
        checks = [
            status.Check(level=levels[item.level], name=item.code, message=item.message, fix=item.fix)
            for item in snapshot.find_problems(self._stores, self._loops.supervisor)
        ]
        connected = len(self._stores.peers.others())
        noun = "peer" if connected == 1 else "peers"
        checks.append(status.Check(name="peers", message=f"connected to {connected} {noun}"))
        return status.DoctorReport(checks=tuple(checks))
