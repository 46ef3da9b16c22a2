"""Open the episodes of a batch of groups with tools, as far as their host has room.

Episodes stay open when the weights change before their first turn, since a reset may take longer than a version lasts.
"""

import asyncio
from collections.abc import Callable, Mapping

from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import run_all
from p2prl.founder_code.episodes import Episodes, EpisodesLost, HostBusy
from p2prl.groups.episodes.remote import Hosts

PATIENCE_S = 30.0  # Opening gives up after this long without room for any group.
RETRY_S = 1.0


class OpenEpisodes:
    """Without `hosts` they are played here, with the prompt's index as the seed, so that evaluations repeat their tasks."""

    def __init__(self, environment: EnvironmentPort, hosts: Hosts | None, on_lost: Callable[[int, str], None]) -> None:
        self.by_counter: dict[int, Episodes] = {}
        self._environment = environment
        self._hosts = hosts
        self._on_lost = on_lost

    async def open(self, indices: Mapping[int, int], size: int, step: int) -> list[int]:
        """Open groups for these prompt indices by counter, and close all others. Returns the counters that are not lost."""
        for counter in sorted(self.by_counter.keys() - indices.keys()):
            self.by_counter.pop(counter).close()
        now = asyncio.get_running_loop().time
        gives_up_at = now() + PATIENCE_S
        remaining = dict(indices)

        async def open_one(counter: int) -> None:
            index = indices[counter]
            opening = (
                self._hosts.open(counter) if self._hosts else self._environment.open_episodes(index, size, index, step)
            )
            try:
                self.by_counter[counter] = await opening
            except EpisodesLost as error:
                if not isinstance(error, HostBusy) or (now() >= gives_up_at and not self.by_counter):
                    self._on_lost(remaining.pop(counter), str(error))

        if not self.by_counter:
            await run_all(map(open_one, indices))
        # Groups open one at a time, since several could each take a part of the room.
        while remaining and not self.by_counter:
            await asyncio.sleep(RETRY_S if now() < gives_up_at else 0)
            await open_one(next(iter(remaining)))
        return [*remaining]

    def close(self) -> None:
        for episodes in self.by_counter.values():
            episodes.close()
