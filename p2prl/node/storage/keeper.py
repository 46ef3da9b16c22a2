"""The loop that holds a running node's home within `storage.cache`.

Leftovers go first. When there are none, the running recipe keeps fewer of its own versions. When even that is not
enough, the owner is told: a limit never costs a trained model, and never stops the swarm.
"""

import asyncio
from collections import deque
from functools import cached_property

from p2prl.core.context import NodeContext
from p2prl.node.storage import leftovers
from p2prl.node.storage.account import KINDS, OUTSIDE_LIMIT, DiskAccount, measure_home
from p2prl.node.storage.leftovers import Leftover
from p2prl.planning.footprint import DAY_S, gigabytes
from p2prl.runtime.children import trim_log_file
from p2prl.runtime.memory_files import RESERVE_BYTES, is_supported
from p2prl.telemetry.measures import sizes_on_disk
from p2prl.versions.store import Versions

OVER_LIMIT = "disk_over_limit"
EVERY_S = 30.0
TARGET_SHARE = 0.9  # of the limit; the rest is for what is written between two rounds
WEAR = "versions_on_disk"
WEAR_ROUNDS = 20  # over which the writes of versions without room in memory are averaged
MAX_QUIET_WEAR_BYTES = 20 * 10**9  # a day; less than that does not shorten an SSD's life
MIN_STATES = 4  # audits need three full versions, and the deltas between them


def version_budget(limit_bytes: int, other_bytes: int, state_bytes: int) -> int:
    """Return the space for the running recipe's versions. Peers and audits need some, however large the rest is."""
    needed = max(limit_bytes // 4, MIN_STATES * state_bytes)
    return min(limit_bytes, max(needed, int(TARGET_SHARE * limit_bytes) - other_bytes))


class StorageKeeper:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._limit_bytes = context.config.storage.cache
        self.account = DiskAccount({})
        self._spilled = deque[tuple[float, int]](maxlen=WEAR_ROUNDS + 1)  # the time and the total, at each round

    async def before_engines_start(self) -> None:
        for leftover in await asyncio.to_thread(leftovers.of_compilers, self._context.home, self._limit_bytes):
            await self._delete(leftover)

    async def run(self) -> None:
        while True:
            await self.tidy()
            await asyncio.sleep(EVERY_S)

    async def tidy(self) -> None:
        home = self._context.home
        versions = self._versions
        for log in (home.children_log, home.run_log):
            await asyncio.to_thread(trim_log_file, log)
        account = await asyncio.to_thread(measure_home, home)
        spare_bytes = 0  # of the leftovers that stay for now
        if account.limited_bytes > self._limit_bytes / 2:
            sized = await asyncio.to_thread(self._leftovers)
            taken = leftovers.enough_of(sized, account.limited_bytes - TARGET_SHARE * self._limit_bytes)
            for leftover, _ in taken:
                await self._delete(leftover)
            if taken:
                account = await asyncio.to_thread(measure_home, home)
            spare_bytes = sum(sum(freed) for _, freed in sized[len(taken) :])
        held = versions.files.held
        own_bytes = sum(sum(table.values()) for table in (held.states, held.contents, held.parts))
        other_bytes = max(0, account.limited_bytes - own_bytes - spare_bytes)
        versions.limit_disk(version_budget(self._limit_bytes, other_bytes, versions.max_bytes))
        self._report(account)
        self._report_wear()
        self._context.measures.disk(await asyncio.to_thread(sizes_on_disk, home))

    @cached_property
    def _of_other_recipes(self) -> list[Leftover]:
        """Other recipes don't change while this one runs."""
        return leftovers.of_other_recipes(self._context.home, self._context.recipe)

    def _leftovers(self) -> list[tuple[Leftover, list[int]]]:
        context = self._context
        return leftovers.with_sizes(
            self._of_other_recipes + leftovers.of_logs_and_rewards(context.home, context.recipe)
        )

    async def _delete(self, leftover: Leftover) -> None:
        await asyncio.to_thread(leftover.delete)
        self._context.log.info(f"to stay within storage.cache, deleted {leftover.what}")

    def _report(self, account: DiskAccount) -> None:
        """Warn when the home exceeds its limit for a second round, so that the smaller budget has not helped."""
        context = self._context
        is_over = min(self.account.limited_bytes, account.limited_bytes) > self._limit_bytes
        self.account = account
        if not is_over:
            context.log.clear(OVER_LIMIT)
            return
        largest = max(KINDS.keys() - OUTSIDE_LIMIT, key=account.by_kind.__getitem__)
        message = (
            f"this node keeps {account.limited_bytes / 1e6:,.0f} MB, which is more than the "
            f"{self._limit_bytes / 1e6:,.0f} MB of storage.cache, because it can't safely delete any of it. "
            f"The largest part is {KINDS[largest]}"
        )
        fix = f"raise storage.cache, or see what you can delete: {context.home.command} weights"
        context.log.notice(OVER_LIMIT, message, fix)

    def _report_wear(self) -> None:
        """Tell the owner what it costs that versions are written to the disk for lack of memory."""
        context = self._context
        self._spilled.append((context.now(), self._versions.files.spilled_bytes))
        since, bytes_before = self._spilled[0]
        num_bytes = self._versions.files.spilled_bytes - bytes_before
        daily_bytes = num_bytes * DAY_S / max(context.now() - since, WEAR_ROUNDS * EVERY_S / 2)
        if daily_bytes < MAX_QUIET_WEAR_BYTES or num_bytes <= self._versions.max_bytes:
            context.log.clear(WEAR)
            return
        cause = "this machine has too little free RAM for them" if is_supported() else "only Linux keeps them in memory"
        message = (
            f"versions are written to the disk in full, because {cause}. That is about {gigabytes(daily_bytes)} a day, "
            "which wears out an SSD"
        )
        fewer_hours = f"let the node work fewer hours: {context.home.command} limits --help"
        more_ram = (
            f"free {gigabytes(self._versions.max_bytes + RESERVE_BYTES)} of RAM or more and restart the node, or "
        )
        context.log.notice(WEAR, message, more_ram * is_supported() + fewer_hours)
