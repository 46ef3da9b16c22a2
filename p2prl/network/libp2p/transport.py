"""The `Transport` over hivemind 1.1.12: p2pd's connections, gossip and streams, and the DHT as directory.

Handlers are kept here and registered again with each new p2pd (the libp2p daemon), so they survive its restart.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from dataclasses import replace
from pathlib import Path

import psutil
from hivemind.dht.storage import DHTLocalStorage

from p2prl.errors import PeerError, PreflightFailed, Unreachable
from p2prl.network import addresses as address_text
from p2prl.network import wire
from p2prl.network.addresses import network_of
from p2prl.network.libp2p import bootstrap, patches, watch
from p2prl.network.libp2p.dht import Directory
from p2prl.network.libp2p.ipfs.place import NO_NETWORK, MeetingPlace
from p2prl.network.libp2p.pubsub import Topics
from p2prl.network.libp2p.relay import Relays
from p2prl.network.libp2p.rpc import Calls, Streams
from p2prl.network.libp2p.session import (
    NETWORK_ERRORS,
    Session,
    Settings,
    addresses_to_announce,
    hosts_of,
    launch,
    own_host,
)
from p2prl.network.meeting import Meeting, MeetingState
from p2prl.network.transport import ALL_HOSTS, JoinReport, StateHandler, closing
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.identity import Identity

MAX_KEPT_ADDRESSES = 32
MAX_CARRIED_SWARMS = 32
ROUTES_AT_ONCE = 16  # addresses parsed between two yields: p2pd has up to 512 connections, and parsing is slow
LIST_PEERS_S = 5.0
ROUTES_EVERY = 60  # address refreshes for each refresh of the DHT's routing table, which exchanges 75 kB
_log = logging.getLogger(__name__)


class Libp2pTransport:
    """One node's network. `prefix` is the swarm id in hex, which separates the calls, topics and records of swarms.

    `address`: a multiaddr to announce, "auto" to detect it, or "relay" to stay hidden behind relays.
    `is_first`: see `Settings`. `ipfs_host`: where to listen for the IPFS network, if not on `host`.
    """

    def __init__(
        self,
        identity: Identity,
        identity_file: Path,
        *,
        host: str = ALL_HOSTS,
        port: int = 0,
        prefix: str,
        address: str = "auto",
        relay: bool = True,
        is_first: bool = False,
        ipfs_host: str = "",
    ) -> None:
        self.peer_id = identity.peer_id
        own = address_text.check(f"{address}/p2p/{self.peer_id}") if address.startswith("/") else ""
        self._settings = Settings(identity, identity_file, host, port, own, address == "relay", relay, is_first)
        self._may_change_port = port == 0
        self._session: Session | None = None
        self._bytes_by_pid: dict[int, int] = {}
        self._unrelated_bytes = 0
        self._announced: tuple[str, ...] = ()
        self._confirmed = ""  # the address at which a peer has reached this node
        self._own_host = ""  # this machine's address in its network when p2pd started
        self._ipfs_host = ipfs_host or host
        self._carried: dict[str, Topics] = {}  # by the prefix of other swarms, the last named at the end
        self._meeting: Meeting | None = None
        self._place: MeetingPlace | None = None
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
        await self.use_meeting(self._meeting)

    async def stop(self) -> None:
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=2.5)
        await self._leave_place()
        await self._close()

    def addresses(self) -> Sequence[str]:
        if self._settings.hidden:
            return tuple(dict.fromkeys((*self._relays.addresses(self.peer_id), *self._announced)))
        further = (self._confirmed,) if self._confirmed else self._relays.public_addresses(self.peer_id)
        return tuple(dict.fromkeys((*self._announced, *further)))

    def process_bytes(self) -> int:
        """Return the bytes that all runs of p2pd have read and written, which only Linux tells. p2pd reports none itself."""
        self._read_process_bytes()
        return sum(self._bytes_by_pid.values()) - self._unrelated_bytes

    def _read_process_bytes(self) -> int:
        session = self._session
        if session is not None and sys.platform == "linux":
            with contextlib.suppress(psutil.Error, OSError, ValueError, RuntimeError):  # It has just ended.
                counts = psutil.Process(session.pid).io_counters()
                self._bytes_by_pid[session.pid] = counts.read_chars + counts.write_chars
                return self._bytes_by_pid[session.pid]
        return 0

    def confirm(self, address: str) -> None:
        self._confirmed = "" if self._settings.address else address

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        if self._place is not None and self._place.is_contact(peer):
            return b"".join([item async for item in self._place.ask(peer, method, body, timeout_s)])
        try:
            return await self._calls.call(peer, method, body, timeout_s=timeout_s)
        except Unreachable:
            if self._uses_relays and self._session is not None:
                self._relays.reach(peer)  # for the next call
            if self._place is not None and peer not in self._routes:
                self._place.reach(peer)
            raise

    def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        if self._place is not None and self._place.is_contact(peer):
            return self._place.ask(peer, method, body, item_timeout_s)
        return self._streams.stream(peer, method, body, item_timeout_s=item_timeout_s, max_bytes=max_bytes)

    async def join(self, addresses: Sequence[str]) -> list[JoinReport]:
        if self._session is None:
            return [JoinReport(text, error="our own network is down; it is being restarted") for text in addresses]
        reports = await bootstrap.join(self._session, addresses)
        answered = [report.peer for report in reports if report.peer]
        for report in reports:
            relay, is_relayed, _ = report.address.partition("/p2p-circuit")
            if report.peer and is_relayed:  # that relay may lead others to this node too
                self._known_addresses[address_text.peer_of(relay)] = relay
            if report.peer and not (is_relayed and report.peer in self._known_addresses):
                self._known_addresses[report.peer] = report.address
        if answered:
            await self._reserve(answered)
        return reports

    async def dial(self, address: str) -> JoinReport:
        error = await bootstrap.dial(self._require_session(), address)
        return JoinReport(address, error=error) if error else JoinReport(address, peer=address_text.peer_of(address))

    async def carry(self, prefix: str, topics: Sequence[str]) -> None:
        """Pass on another swarm's gossip without reading it. The swarm that was named longest ago makes room."""
        carried = self._carried.pop(prefix, None) or Topics(prefix, self._require_session, lambda peer, error: None)
        self._carried[prefix] = carried
        for topic in topics:
            carried.subscribe(topic, lambda peer, data: None)
        if len(self._carried) > MAX_CARRIED_SWARMS:
            await self._carried.pop(next(iter(self._carried))).detach()

    async def use_meeting(self, meeting: Meeting | None) -> None:
        if address_text.is_loopback(self._ipfs_host) or self._settings.hidden:
            return  # neither may show its address to foreign nodes
        self._meeting = meeting
        before = self._place and self._place.meeting
        if before and (not meeting or (meeting.secret, meeting.bootstrap) != (before.secret, before.bootstrap)):
            await self._leave_place()
        if meeting is not None and self._place is not None:
            self._place.meeting = meeting
        elif meeting is not None and self._tasks:
            self._place = MeetingPlace(self, hosts_of(self._ipfs_host), meeting)

    def meeting_state(self) -> MeetingState:
        return MeetingState() if self._place is None else self._place.state()

    async def meet(self) -> list[JoinReport]:
        return [] if self._place is None else await self._place.meet()

    async def browse(self, secret: bytes, limit: int) -> list[str]:
        if self._place is None:
            raise Unreachable(NO_NETWORK)
        return await self._place.browse(secret, limit)

    async def _leave_place(self) -> None:
        place = self._place
        self._place = None
        if place is not None:
            await place.close()

    # -- for the meeting place: see `ipfs.place.Member` ----------------------------------------------------------------

    def endpoint(self) -> tuple[str, int]:
        return self._require_session().endpoint()

    async def is_connected(self, peer: str) -> bool:
        session = self._session
        if session is None or peer not in await self.peers():
            return False
        if await bootstrap.ping(session, peer):
            return True
        # p2pd takes 40 s to notice a dead connection, and makes no new one until then.
        await session.disconnect(peer, LIST_PEERS_S)
        return False

    async def join_tunnel(self, address: str) -> bool:
        session = self._require_session()
        peer = address_text.peer_of(address)
        if self.is_relayed(peer):  # p2pd dials nobody whom it has any connection to
            await session.disconnect(peer, LIST_PEERS_S)
        await session.dial(address, bootstrap.DIAL_S)
        if not await bootstrap.ping(session, peer):
            return False
        self._known_addresses[peer] = address  # it may relay for members who don't use the IPFS network
        await bootstrap.fill_tables(session)
        await self._reserve([peer])
        return True

    async def answer(self, peer: str, method: str, body: bytes) -> AsyncIterator[bytes]:
        if call := self._calls.methods.get(method):
            yield wire.decode_reply(await wire.handle_call(call, method, peer, body), "")
        elif stream := self._streams.methods.get(method):
            async with closing(wire.handle_stream(stream, method, peer, body)) as items:
                async for item in items:
                    yield item
        else:
            raise wire.unknown_method(method)

    # -- connections --------------------------------------------------------------------------------------------------

    async def peers(self) -> frozenset[str]:
        try:
            connected = await asyncio.wait_for(self._require_session().p2p.list_peers(), LIST_PEERS_S)
        except (*NETWORK_ERRORS, Unreachable):
            return frozenset()
        routes: dict[str, str] = {}
        tunnelled = self._place.tunnels.routes if self._place else {}  # these count as the other machine's address
        for number, info in enumerate(connected, 1):  # a direct connection counts before a relayed one
            if number % ROUTES_AT_ONCE == 0:
                await asyncio.sleep(0)
            peer = str(info.peer_id)
            ends = (tunnelled.get(text, text) for text in map(str, info.addrs))
            routes[peer] = routes.get(peer) or next(filter(network_of, ends), "")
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
        if self._uses_relays and not self._settings.is_on_internet and self._known_addresses:
            await self._relays.renew(await self.peers(), redialled)

    def _require_session(self) -> Session:
        if self._session is None:
            raise Unreachable("our own network is down; it is being restarted")
        return self._session

    async def _launch(self) -> Session:
        self._own_host = own_host()
        self._confirmed = ""
        session = await launch(self._settings)
        try:
            await self._calls.attach(session)
            await self._streams.attach(session)
            for topics in (self._topics, *self._carried.values()):
                await topics.attach(session)
        except BaseException as error:  # a cancellation too: no process may stay
            await asyncio.shield(session.close())
            if isinstance(error, NETWORK_ERRORS):
                raise PreflightFailed(f"p2pd ended while it started: {error}. See the log, then start again") from None
            raise
        if self._stored is not None:
            session.node.protocol.storage = self._stored  # other peers' records outlive p2pd
        self._stored = session.node.protocol.storage
        self._session = session
        self._unrelated_bytes += self._read_process_bytes()  # Its launcher has read megabytes of Python's files.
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
            for topics in (self._topics, *self._carried.values()):
                await topics.detach()
            await session.close()

    async def _refresh(self) -> None:
        if self._session is not None and not self._settings.loopback and own_host() not in ("", self._own_host):
            # p2pd looks for the router only at its start, and so would never open a port in this network.
            _log.warning("this machine is in a new network, so the network process p2pd starts anew")
            self._session.p2p._child.terminate()
        elif self._session is not None:
            self._announced = await addresses_to_announce(self._session.p2p, self._settings, latest=True)
            await self._reserve()
            if self._num_refreshed % ROUTES_EVERY == ROUTES_EVERY - 1:
                await self._directory.refresh()
            self._num_refreshed += 1

    def _notify(self, is_up: bool) -> None:
        for handler in self._state_handlers:
            handler(is_up)
