"""The `Transport` over hivemind 1.1.12: p2pd's connections, gossip and streams, and the DHT as directory.

Handlers are kept here and registered again with each new p2pd (the libp2p daemon), so they survive its restart.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from hivemind.dht.storage import DHTLocalStorage

from p2prl.errors import PeerError, PreflightFailed, Unreachable
from p2prl.network import addresses as address_text
from p2prl.network.addresses import network_of
from p2prl.network.libp2p import bootstrap, patches, watch
from p2prl.network.libp2p.dht import Directory
from p2prl.network.libp2p.pubsub import Topics
from p2prl.network.libp2p.relay import Relays
from p2prl.network.libp2p.rpc import Calls, Streams
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session, Settings, addresses_to_announce, launch
from p2prl.network.transport import JoinReport, StateHandler
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.identity import Identity

MAX_KEPT_ADDRESSES = 32
ROUTES_AT_ONCE = 16  # addresses parsed between two yields: p2pd has up to 512 connections, and parsing is slow
LIST_PEERS_S = 5.0
ROUTES_EVERY = 60  # address refreshes for each refresh of the DHT's routing table, which exchanges 75 kB


class Libp2pTransport:
    """One node's network. `prefix` is the swarm id in hex, which separates the calls, topics and records of swarms.

    `address`: a multiaddr to announce, "auto" to detect it, or "relay" to stay hidden behind relays.
    """

    def __init__(
        self,
        identity: Identity,
        identity_file: Path,
        *,
        host: str = "0.0.0.0",
        port: int = 0,
        prefix: str,
        address: str = "auto",
        relay: bool = True,
    ) -> None:
        self.peer_id = identity.peer_id
        own = address_text.check(f"{address}/p2p/{self.peer_id}") if address.startswith("/") else ""
        self._settings = Settings(identity, identity_file, host, port, own, address == "relay", relay)
        self._may_change_port = port == 0
        self._session: Session | None = None
        self._announced: tuple[str, ...] = ()
        self._stored: DHTLocalStorage | None = None
        self._routes: dict[str, str] = {}  # addresses of directly connected peers
        self._known_addresses = BoundedDict[str, str](MAX_KEPT_ADDRESSES)  # addresses that answered, by peer
        self._num_refreshed = 0
        self._state_handlers: list[StateHandler] = []
        self._tasks: list[asyncio.Task] = []
        self._on_fault: Callable[[str, PeerError], None] = lambda peer, error: None
        self._is_stopping: Callable[[], bool] = lambda: False

        def on_fault(peer: str, error: PeerError) -> None:
            self._on_fault(peer, error)

        self._calls = Calls(prefix, self._require_session, on_fault)
        self._streams = Streams(prefix, self._require_session, on_fault)
        self._topics = Topics(prefix, self._require_session, on_fault)
        self._directory = Directory(prefix, self._require_session)
        self._relays = Relays(lambda: self._session and self._session.p2p, self._dialled)
        self.serve = self._calls.methods.serve
        self.stream = self._streams.stream
        self.serve_stream = self._streams.methods.serve
        self.publish = self._topics.publish
        self.subscribe = self._topics.subscribe
        self.put = self._directory.put
        self.get = self._directory.get

    def on_fault(self, handler: Callable[[str, PeerError], None]) -> None:
        """Call `handler(peer, error)` for every request and message that is refused before it reaches its handler."""
        self._on_fault = handler

    def stops_while(self, is_stopping: Callable[[], bool]) -> None:
        """Don't report the end of p2pd or restart it while `is_stopping()`."""
        self._is_stopping = is_stopping

    def on_state(self, handler: StateHandler) -> None:
        self._state_handlers.append(handler)

    async def start(self) -> None:
        if self._tasks:
            raise RuntimeError("the transport is started already")
        patches.install()
        session = await self._launch()
        self._tasks = [
            asyncio.create_task(
                watch.supervise(session, self._on_daemon_died, self._restart, lambda: self._is_stopping())
            ),
            asyncio.create_task(watch.keep_fresh(lambda: self._session, self._refresh)),
        ]

    async def stop(self) -> None:
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=2.5)
        await self._close()

    def addresses(self) -> Sequence[str]:
        relayed = self._relays.addresses(self.peer_id) if self._settings.hidden else ()
        return tuple(dict.fromkeys((*relayed, *self._announced)))

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        try:
            return await self._calls.call(peer, method, body, timeout_s=timeout_s)
        except Unreachable:
            if self._uses_relays and self._session is not None:
                self._relays.reach(peer)  # for the next call
            raise

    async def join(self, addresses: Sequence[str]) -> list[JoinReport]:
        if self._session is None:
            return [JoinReport(text, error="our own network is down; it is being restarted") for text in addresses]
        reports = await bootstrap.join(self._session, addresses)
        for report in reports:
            if report.peer:
                self._known_addresses[report.peer] = report.address
        if answered := [report.peer for report in reports if report.peer]:
            await self._reserve(answered)
        return reports

    async def dial(self, address: str) -> JoinReport:
        error = await bootstrap.dial(self._require_session(), address)
        return JoinReport(address, error=error) if error else JoinReport(address, peer=address_text.peer_of(address))

    async def peers(self) -> frozenset[str]:
        try:
            connected = await asyncio.wait_for(self._require_session().p2p.list_peers(), LIST_PEERS_S)
        except (*NETWORK_ERRORS, Unreachable):
            return frozenset()
        routes: dict[str, str] = {}
        for number, info in enumerate(connected, 1):  # a direct connection counts before a relayed one
            if number % ROUTES_AT_ONCE == 0:
                await asyncio.sleep(0)
            peer = str(info.peer_id)
            routes[peer] = routes.get(peer) or next(filter(network_of, map(str, info.addrs)), "")
        self._routes = routes
        return frozenset(routes)

    def network(self, peer: str) -> str:
        return network_of(self._routes.get(peer, ""))

    def host(self, peer: str) -> str:
        route = self._routes.get(peer)
        return route.split("/")[2] if route else ""

    def is_relayed(self, peer: str) -> bool:
        return self._routes.get(peer) == ""

    @property
    def _uses_relays(self) -> bool:
        settings = self._settings
        return settings.hidden or (settings.relay and not settings.loopback)

    def _dialled(self) -> dict[str, str]:
        return {peer: address for peer, address in self._known_addresses.items() if "/p2p-circuit" not in address}

    async def _reserve(self, redialled: Sequence[str] = ()) -> None:
        """Stay reachable through relays, unless this node is known to be public."""
        if self._uses_relays and self._settings.reachability != "public" and self._known_addresses:
            await self._relays.renew(await self.peers(), redialled)

    def _require_session(self) -> Session:
        if self._session is None:
            raise Unreachable("our own network is down; it is being restarted")
        return self._session

    async def _launch(self) -> Session:
        session = await launch(self._settings)
        try:
            await self._calls.attach(session)
            await self._streams.attach(session)
            await self._topics.attach(session)
        except BaseException as error:  # a cancellation too: no process may stay
            await asyncio.shield(session.close())
            if isinstance(error, NETWORK_ERRORS):
                raise PreflightFailed(f"p2pd ended while it started: {error}. See the log, then start again") from None
            raise
        if self._stored is not None:
            session.node.protocol.storage = self._stored  # other peers' records outlive p2pd
        self._stored = session.node.protocol.storage
        self._session = session
        self._announced = session.announced
        return session

    async def _restart(self) -> Session:
        try:
            session = await self._launch()
        except PreflightFailed:
            if self._may_change_port:  # another program may have taken the port: the next attempt uses a free one
                self._settings = replace(self._settings, port=0)
            raise
        await self.join(list(self._known_addresses.values()))
        self._notify(True)
        return session

    async def _on_daemon_died(self) -> None:
        """Clean up after p2pd's death: fail everything that waits for it, and keep its port for the next one."""
        direct = [address for address in self._announced if "/p2p-circuit" not in address]
        if direct and self._may_change_port and not self._settings.address:
            self._settings = replace(self._settings, port=address_text.tcp_endpoint(direct[0])[1])
        self._notify(False)
        await self._close()

    async def _close(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            await self._relays.stop()
            await self._topics.detach()
            await session.close()

    async def _refresh(self) -> None:
        if self._session is not None:
            self._announced = await addresses_to_announce(self._session.p2p, self._settings, latest=True)
            await self._reserve()
            if self._num_refreshed % ROUTES_EVERY == ROUTES_EVERY - 1:
                await self._directory.refresh()
            self._num_refreshed += 1

    def _notify(self, is_up: bool) -> None:
        for handler in self._state_handlers:
            handler(is_up)
