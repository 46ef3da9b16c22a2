"""Keep this node present on the IPFS network: connected, aware of its public address, and announced.

When the public address changes, all connections and relay reservations are dead, and p2pd would offer the old address for
hole punching for half an hour. So it is replaced.

While IPFS does not answer, each attempt gets a new p2pd too, unless the old one carries tunnels. That one would wait ever
longer before it dials a peer again, and up to an hour before it looks for relays.
"""

import asyncio
import contextlib
import logging
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

from p2prl.errors import ConfigError
from p2prl.network import addresses
from p2prl.network.addresses import named_peer
from p2prl.network.libp2p.ipfs.daemon import ERRORS, MAX_ROUTES, IpfsDaemon
from p2prl.network.libp2p.ipfs.names import resolve
from p2prl.network.meeting import (
    MIN_OBSERVERS,
    SECRET_BYTES,
    Meeting,
    choose_servers,
    has_moved,
    name_of,
    public_hosts,
    randomises_ports,
    with_quic,
)
from p2prl.runtime.tasks import TaskSet

WATCH_S = 15.0
RETRY_S = 5.0
ANNOUNCE_CHECK_S = 1.0
NUM_OBSERVERS = 8  # peers that are asked where they see this node, when its address is in doubt
NUM_WALKS = 3
ENOUGH_PEERS = 5  # p2pd punches no hole until four peers agree on its address
SETTLE_S = 0.5  # p2pd checks a new peer before it routes through it
_log = logging.getLogger(__name__)


class Presence:
    """`on_launch` prepares each new daemon. `names` are those to announce at a Unix time."""

    def __init__(
        self,
        hosts: Sequence[str],
        meeting: Callable[[], Meeting],
        names: Callable[[float], set[bytes]],
        on_launch: Callable[[IpfsDaemon], Awaitable[None]],
        has_tunnels: Callable[[], bool],
    ) -> None:
        self._hosts = hosts
        self._meeting = meeting
        self._has_tunnels = has_tunnels
        self._tasks = TaskSet()  # which end with the daemon
        self._names = names
        self._on_launch = on_launch
        self._daemon: IpfsDaemon | None = None
        self._has_tried = asyncio.Event()  # to reach the network, with the current daemon
        self.now: Literal["connecting", "unreachable", "announced"] = "connecting"
        self.public_hosts = frozenset[str]()
        self.randomises_ports = False
        self.servers: tuple[str, ...] = ()

    async def connected(self) -> IpfsDaemon | None:
        """Return the daemon once it has tried to reach the network; None if no IPFS node answers."""
        await self._has_tried.wait()
        return None if self.now == "unreachable" else self._daemon

    async def run(self) -> None:
        while True:
            try:
                await self._run_daemon()
            except ERRORS as error:
                _log.warning("the network process for IPFS failed; it is restarted: %r", error)
                self._set_unreachable()
                await asyncio.sleep(RETRY_S)

    async def _run_daemon(self) -> None:
        """Run one daemon until it ends, or has to be replaced."""
        daemon = await IpfsDaemon.launch(self._hosts)
        try:
            await self._on_launch(daemon)
            self._daemon = daemon
            tasks = [self._tasks.start(each) for each in (daemon.died(), self._watch(daemon), self._announce(daemon))]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            self._daemon = None
            if self.now != "unreachable":
                self._has_tried.clear()
                self.now = "connecting"
            self.public_hosts = frozenset()
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.shield(daemon.close())
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _watch(self, daemon: IpfsDaemon) -> None:
        """Stay connected, and return when the daemon has to be replaced."""
        while True:
            observed = await _observe_anew(daemon, 1) if self.public_hosts else []
            if not observed or not public_hosts(observed) <= self.public_hosts:
                observed = await self._survey(daemon)
                if has_moved(self.public_hosts, public_hosts(observed)):
                    _log.info("this machine has a new public address; it is announced again")
                    return
                if observed:
                    self.public_hosts = public_hosts(observed)
                    self.randomises_ports = randomises_ports(observed)
            if not observed:
                self._set_unreachable()
            elif self.now == "unreachable":
                self.now = "connecting"
                # If the network came back during the dials, TCP has won most of them. This daemon would then not learn
                # its address for QUIC, which is the only one that others know of themselves, and no hole could be punched.
                if not self._has_tunnels():
                    return
            self._has_tried.set()
            await self._note_servers(daemon)
            await asyncio.sleep(WATCH_S if observed else RETRY_S)
            if not observed and self._entrances() and not self._has_tunnels():
                return

    async def _note_servers(self, daemon: IpfsDaemon) -> None:
        bootstrap = set(map(named_peer, self._meeting().bootstrap))
        ranks = {named_peer(server): rank for rank, server in enumerate(self.servers)}
        others = (server for server in await daemon.servers() if named_peer(server) not in bootstrap)
        self.servers = choose_servers(sorted(others, key=lambda server: ranks.get(named_peer(server), len(ranks))))

    def _entrances(self) -> list[list[str]]:
        """Return the addresses of each peer through which the network can be entered."""
        meeting = self._meeting()
        return [*([address] for address in meeting.bootstrap), *map(with_quic, choose_servers(meeting.servers))]

    async def _survey(self, daemon: IpfsDaemon) -> list[str]:
        """Return where several peers see this node, after entering the network again if too few are left."""
        is_first = not self.public_hosts
        observed = [] if is_first else await _observe_anew(daemon, NUM_OBSERVERS)
        if len(observed) >= MIN_OBSERVERS or not await self._enter(daemon):
            return observed
        walk = self._tasks.start(_walk(daemon))
        await asyncio.sleep(SETTLE_S)
        while not walk.done() and len(await daemon.direct_peers()) < ENOUGH_PEERS:
            await asyncio.wait({walk}, timeout=SETTLE_S)
        if not is_first and (observed := await _observe_anew(daemon, NUM_OBSERVERS)):
            return observed
        peers = (await daemon.direct_peers())[:NUM_OBSERVERS]
        return list(filter(None, await asyncio.gather(*map(daemon.observed_by, peers))))

    async def _enter(self, daemon: IpfsDaemon) -> bool:
        """Return as soon as one peer answers, while the others are still dialled; False if none does."""
        attempts = {self._tasks.start(_enter_at(daemon, entrance)) for entrance in self._entrances()}
        while attempts:
            done, attempts = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
            if any(attempt.result() for attempt in done):
                return True
        return False

    async def _announce(self, daemon: IpfsDaemon) -> None:
        """Announce each name once a relay leads here, and again whenever the relays change."""
        announced: set[bytes] = set()
        announced_routes = frozenset[bytes]()
        while True:
            names = self._names(time.time())
            routes = await daemon.relay_routes() if names and self.now != "unreachable" else frozenset[bytes]()
            announced = announced & names if routes == announced_routes else set()
            announced_routes = routes
            due = list(names - announced) if routes else []
            results = await asyncio.gather(*map(daemon.announce, due))
            announced |= {name for name, is_done in zip(due, results, strict=True) if is_done}
            if self.now != "unreachable":
                self.now = "announced" if names and announced == names else "connecting"
            await asyncio.sleep(RETRY_S if announced or due or not names else ANNOUNCE_CHECK_S)

    def _set_unreachable(self) -> None:
        self.now = "unreachable"
        self._has_tried.set()


async def _enter_at(daemon: IpfsDaemon, entrance: Sequence[str]) -> bool:
    """Return whether a peer answers at one of its addresses. If its connection has died unnoticed, it is dialled again."""
    resolved = [each for address in entrance for each in await resolve(address)]
    peer = ""
    routes = []
    for address in resolved[:MAX_ROUTES] or entrance:  # p2pd still finds the names in /etc/hosts
        with contextlib.suppress(ConfigError):
            peer, route = addresses.split_ipfs_peer(address)
            routes.append(route)
    if not routes or not await daemon.connect(peer, routes):
        return False
    if await daemon.observed_by(peer):
        return True
    with contextlib.suppress(*ERRORS):
        await daemon.disconnect(peer)
    return await daemon.connect(peer, routes)


async def _walk(daemon: IpfsDaemon) -> None:
    """Connect to more peers, as any search does."""
    with contextlib.suppress(*ERRORS):
        for _ in range(NUM_WALKS):
            await daemon.find(name_of(os.urandom(SECRET_BYTES), 0.0), 1)
            if len(await daemon.direct_peers()) >= ENOUGH_PEERS:
                return
            await asyncio.sleep(SETTLE_S)


async def _observe_anew(daemon: IpfsDaemon, num_peers: int) -> list[str]:
    """Connect to some peers again, and ask where they see this node.

    A QUIC connection outlives a change of address, and its peer goes on reporting the old one.
    """

    async def observe(peer: str) -> str:
        await daemon.disconnect(peer)
        return await daemon.observed_by(peer) if await daemon.connect(peer, []) else ""

    peers = await daemon.spare_peers()
    chosen = random.sample(peers, min(num_peers, len(peers)))
    return list(filter(None, await asyncio.gather(*map(observe, chosen))))
