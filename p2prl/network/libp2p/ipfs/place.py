"""Find a swarm's members on the IPFS network, and connect the swarm's p2pd to them.

Two members first talk through a relay of the IPFS network: they prove the secret and exchange their addresses. Each tries
the other's addresses. If neither has an open port, they wait for their IPFS daemons to punch a hole, and open a tunnel.

Whoever can't prove the secret gets no byte. If the swarm is listed, anybody may ask it the QUESTIONS.
"""

import asyncio
import contextlib
import logging
import math
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Protocol

from p2prl.errors import BadSignature, ConfigError, PeerError, TooLarge, Unreachable
from p2prl.network import addresses, wire
from p2prl.network.libp2p.ipfs import visits
from p2prl.network.libp2p.ipfs.daemon import ERRORS, IpfsDaemon, Stream
from p2prl.network.libp2p.ipfs.presence import Presence
from p2prl.network.libp2p.ipfs.tunnels import Tunnels
from p2prl.network.libp2p.ipfs.visits import Introduction, Purpose
from p2prl.network.meeting import (
    LISTING,
    RELAY_ADVICE,
    Meeting,
    MeetingState,
    Obstacle,
    name_of,
    names_to_announce,
)
from p2prl.network.transport import BY_IPFS, MAX_CALL_BYTES, QUESTIONS, JoinReport, closing
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.tasks import TaskSet

MAX_FOUND = 64  # peers that one search returns
MAX_VISITS = 16  # at a time, in each direction
MAX_KNOCKS = 64  # incoming streams whose caller has proved nothing yet, or asks a question
MAX_SEARCHES = 4  # for single members, at a time
MAX_REMEMBERED = 1024
MAX_ANSWER_BYTES = 96 * 2**10  # a relay ends a connection after 128 KiB
PUNCH_S = (4.0, 8.0, 12.0)  # for each attempt. One fails at once while either daemon does not know its public address
POLL_S = 0.5
CALLER_POLL_S = 1.0
CALLER_S = 40.0  # after which a caller that has not come through has failed
OBSTACLE_S = 600.0  # for which that is reported
FIRST_PAUSE_S = 5.0  # before a peer is visited again; doubled with each failure
MAX_PAUSE_S = 600.0
SEARCH_S = 30  # a whole walk of the real network takes about half of that
SEARCH_PAUSE_S = 60.0  # between two searches for one member
NO_NETWORK = "no node of the IPFS network answers; check the connection, and swarm.ipfs_bootstrap"
NOBODY = "no member that is announced on the IPFS network answers"
_log = logging.getLogger(__name__)


class Member(Protocol):
    """The swarm's side of this node, as the meeting place needs it."""

    peer_id: str

    def addresses(self) -> Sequence[str]: ...

    def endpoint(self) -> tuple[str, int]:
        """Return the host and port at which this machine reaches the swarm's p2pd."""
        ...

    async def is_connected(self, peer: str) -> bool:
        """Whether the peer is connected and answers."""
        ...

    def is_relayed(self, peer: str) -> bool: ...

    async def join(self, addresses: Sequence[str]) -> list[JoinReport]: ...

    async def join_tunnel(self, address: str) -> bool: ...

    def answer(self, peer: str, method: str, body: bytes) -> AsyncIterator[bytes]:
        """Yield the reply to a call, or the items of a stream. Raises PeerError."""
        ...


class MeetingPlace:
    """`meeting` may be replaced by one with the same secret and bootstrap peers. Peers here are ids of IPFS daemons."""

    def __init__(self, member: Member, hosts: Sequence[str], meeting: Meeting) -> None:
        self._member = member
        self.meeting = meeting
        self._tasks = TaskSet()
        self._presence = Presence(
            hosts, lambda: self.meeting, self._names, self._on_launch, lambda: bool(self.tunnels.routes)
        )
        self.tunnels = Tunnels(self._tasks.start)
        self._visits: dict[str, asyncio.Task[JoinReport]] = {}
        self._members = BoundedDict[str, str](MAX_REMEMBERED)  # each introduced peer's id in the swarm
        self._failures = BoundedDict[str, tuple[float, float, str]](MAX_REMEMBERED)  # when, the pause after it, why
        self._searched_at = BoundedDict[str, float](MAX_REMEMBERED)  # by a member's id in the swarm
        self._contacts = BoundedDict[str, bytes](MAX_REMEMBERED)  # the secret under which `browse` found each peer
        self._tunnelled = BoundedDict[str, bool](MAX_REMEMBERED)  # callers that came through, and may have left since
        self._searches = TaskSet()
        self._callers = TaskSet()
        self._num_knocks = 0
        self._obstacle: Obstacle | None = None
        self._obstacle_at = -math.inf
        self._tasks.start(self._presence.run())

    async def close(self) -> None:
        while tasks := list(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def state(self) -> MeetingState:
        return MeetingState(
            now=self._presence.now,
            randomises_ports=self._presence.randomises_ports,
            obstacle=self._obstacle if time.monotonic() - self._obstacle_at < OBSTACLE_S else None,
            servers=self._presence.servers,
        )

    def _names(self, now: float) -> set[bytes]:
        return names_to_announce(self.meeting, self._member.peer_id, now) if self.meeting.announces else set()

    # -- visiting ---------------------------------------------------------------------------------------------------

    async def meet(self, member: str = "") -> list[JoinReport]:
        """Visit those who announce the swarm, or this member. Returns at the first success; other visits go on."""
        daemon = await self._presence.connected()
        if daemon is None:
            return [JoinReport(BY_IPFS, error=NO_NETWORK)]
        outcomes = asyncio.Queue[JoinReport]()
        search = self._tasks.start(self._visit_all(daemon, name_of(self.meeting.secret, time.time(), member), outcomes))
        search.add_done_callback(lambda _: outcomes.put_nowait(JoinReport(BY_IPFS, error=NOBODY)))
        return [await outcomes.get()]

    async def _visit_all(self, daemon: IpfsDaemon, name: bytes, outcomes: asyncio.Queue[JoinReport]) -> None:
        """Visit each peer as soon as the search yields it. Report each success at once, and obstacles at the end."""

        def report(visit: asyncio.Task[JoinReport]) -> None:
            if not visit.cancelled() and visit.result().peer:
                outcomes.put_nowait(visit.result())

        def begin(peer: str, routes: Sequence[bytes]) -> None:
            if peer not in self._visits and self._is_due(peer) and len(self._visits) < MAX_VISITS:
                self._visits[peer] = self._tasks.start(self._visit(daemon, peer, routes))
            if peer in self._visits:
                begun[peer] = self._visits[peer]
                begun[peer].add_done_callback(report)

        found: dict[str, list[bytes]] = {}
        begun: dict[str, asyncio.Task[JoinReport]] = {}
        async for peer, routes in daemon.providers(name, MAX_FOUND, SEARCH_S):
            found[peer] = routes
            if (
                routes and len(begun) < MAX_VISITS // 2
            ):  # the rest are drawn, so that the same few don't always come first
                begin(peer, routes)
        others = [peer for peer in found if peer not in begun]
        for peer in random.sample(others, len(others)):
            begin(peer, found[peer])
        if begun:
            await asyncio.wait(begun.values())
        for why in filter(None, (self._failures[peer][2] for peer in found if peer in self._failures)):
            outcomes.put_nowait(JoinReport(BY_IPFS, error=why))

    def reach(self, member: str) -> None:
        """Begin to look for a member that did not answer a call."""
        now = time.monotonic()
        if len(self._searches) < MAX_SEARCHES and now - self._searched_at.get(member, -math.inf) >= SEARCH_PAUSE_S:
            self._searched_at[member] = now
            search = self._tasks.start(self.meet(member))
            self._searches.add(search)

    def _is_due(self, peer: str) -> bool:
        failed_at, pause_s, _ = self._failures.get(peer, (-math.inf, 0.0, ""))
        return time.monotonic() - failed_at >= pause_s

    async def _visit(self, daemon: IpfsDaemon, peer: str, routes: Sequence[bytes]) -> JoinReport:
        why = ""
        try:
            known = self._members.get(peer)
            if known is not None and await self._member.is_connected(known):
                return JoinReport(BY_IPFS, peer=known)
            theirs = await self._connect(daemon, peer, routes)
            if await self._member.is_connected(theirs.peer_id):
                self._failures.pop(peer, None)
                self._obstacle = None
                return JoinReport(BY_IPFS, peer=theirs.peer_id)
            why = f"{self._note_obstacle(theirs)}. To fix it, {RELAY_ADVICE}"
        except (*ERRORS, PeerError) as error:
            _log.debug("the visit to %s failed: %r", peer, error)
        finally:
            del self._visits[peer]
        pause_s = 2 * self._failures[peer][1] if peer in self._failures else FIRST_PAUSE_S
        self._failures[peer] = time.monotonic(), min(pause_s, MAX_PAUSE_S), why
        return JoinReport(BY_IPFS, error=why or NOBODY)

    async def _connect(self, daemon: IpfsDaemon, peer: str, routes: Sequence[bytes]) -> Introduction:
        """Try all ways to connect the swarm's p2pd to a peer. Raises an error if the peer is no member that answers."""
        if not await daemon.connect(peer, routes):
            raise Unreachable("no relay leads there", peer=peer)
        stream = await visits.knock(daemon, peer, self.meeting.secret, Purpose.INTRODUCE)
        with contextlib.closing(stream.writer):
            theirs = await self._introduce(stream, is_caller=True)
        await daemon.protect(peer)
        await self._dial(theirs)
        for attempt, patience_s in enumerate(PUNCH_S):
            if attempt:  # the callee begins to punch when a relayed connection arrives
                await daemon.disconnect(peer)
                await daemon.connect(peer, routes)
            deadline = time.monotonic() + patience_s
            while time.monotonic() < deadline:
                # One side may have an open port. A member's relay counts only if the punch fails.
                if await self._member.is_connected(theirs.peer_id) and not self._member.is_relayed(theirs.peer_id):
                    return theirs
                if await daemon.is_direct(peer):
                    await self._open_tunnel(daemon, peer, theirs.peer_id)
                    return theirs
                await asyncio.sleep(POLL_S)
        return theirs

    async def _open_tunnel(self, daemon: IpfsDaemon, peer: str, member: str) -> None:
        stream = await visits.knock(daemon, peer, self.meeting.secret, Purpose.TUNNEL)
        async with self.tunnels.entrance(stream) as entrance:
            self.tunnels.check(stream)
            if not await self._member.join_tunnel(f"{entrance}/p2p/{member}"):
                raise Unreachable("the tunnel leads to no such member", peer=peer)

    async def _introduce(self, stream: Stream, *, is_caller: bool) -> Introduction:
        me = self._member.peer_id
        port = self._member.endpoint()[1]
        # A port that was forwarded by hand, or a cloud machine's, is open at an address that the swarm's p2pd doesn't know.
        guessed = [f"{addresses.host_part(host)}/tcp/{port}/p2p/{me}" for host in sorted(self._presence.public_hosts)]
        own = [each for each in dict.fromkeys((*self._member.addresses(), *guessed)) if self._may_share(each)]
        ours = Introduction(me, tuple(own[: visits.MAX_ADDRESSES]), self._presence.randomises_ports)
        theirs = await visits.exchange(stream, ours, is_caller=is_caller)
        if theirs.peer_id == me:
            raise Unreachable("it names this node's own id", peer=stream.peer)
        self._members[stream.peer] = theirs.peer_id
        return theirs

    def _may_share(self, address: str) -> bool:
        return addresses.is_public(address) or (self.meeting.is_among_friends and not addresses.is_loopback(address))

    async def _dial(self, theirs: Introduction) -> bool:
        """Return whether the member is connected, after trying the addresses that it named."""
        if await self._member.is_connected(theirs.peer_id):
            return True
        usable = []
        for address in theirs.addresses:
            with contextlib.suppress(ConfigError):
                if addresses.peer_of(address) == theirs.peer_id and self._may_share(address):
                    usable.append(address)
        return any(report.peer for report in await self._member.join(usable))

    def _note_obstacle(self, theirs: Introduction) -> Obstacle:
        self._obstacle = Obstacle(
            ours_randomises=self._presence.randomises_ports, theirs_randomises=theirs.randomises_ports
        )
        self._obstacle_at = time.monotonic()
        return self._obstacle

    # -- being visited ----------------------------------------------------------------------------------------------

    async def _on_launch(self, daemon: IpfsDaemon) -> None:
        self._failures.clear()  # they may have been due to our old address
        self._searched_at.clear()
        self._obstacle = None

        def on_stream(stream: Stream) -> None:
            if self._num_knocks >= MAX_KNOCKS or not self.meeting.announces:
                stream.writer.close()
                return
            self._num_knocks += 1
            self._tasks.start(self._receive(daemon, stream))

        await daemon.serve(visits.PROTOCOL, on_stream)

    async def _receive(self, daemon: IpfsDaemon, stream: Stream) -> None:
        try:
            with contextlib.closing(stream.writer):
                try:
                    is_tunnel = await self._serve(daemon, stream)
                finally:
                    self._num_knocks -= 1
                if is_tunnel:
                    await self.tunnels.lead_in(stream, *self._member.endpoint())
        except (*ERRORS, PeerError) as error:
            _log.debug("a visit of %s ended: %r", stream.peer, error)

    async def _serve(self, daemon: IpfsDaemon, stream: Stream) -> bool:
        """Answer a caller, and return whether its stream is to become a tunnel."""
        meeting = self.meeting
        secrets = (meeting.secret, LISTING) if meeting.is_listed else (meeting.secret,)
        secret, purpose = await visits.read_knock(stream, daemon.peer_id, secrets)
        if secret != meeting.secret and purpose is not Purpose.QUESTION:
            raise BadSignature("it may only ask questions", peer=stream.peer)
        if purpose is Purpose.TUNNEL:
            self.tunnels.check(stream)
        visits.admit(stream, daemon.peer_id, secret)
        if purpose is Purpose.TUNNEL:
            self._tunnelled[stream.peer] = True
            return True
        if purpose is Purpose.QUESTION:
            async with asyncio.timeout(visits.REPLY_S):
                await self._answer(stream)
        else:
            theirs = await self._introduce(stream, is_caller=False)
            await daemon.protect(stream.peer)
            if len(self._callers) < MAX_VISITS:
                caller = self._tasks.start(self._await_caller(stream.peer, theirs))
                self._callers.add(caller)
        await visits.until_closed(stream)
        return False

    async def _await_caller(self, peer: str, theirs: Introduction) -> None:
        """Try a caller's addresses, and note an obstacle unless it comes through in one way or another."""
        deadline = time.monotonic() + CALLER_S
        is_connected = await self._dial(theirs)
        while not is_connected and time.monotonic() < deadline:
            await asyncio.sleep(CALLER_POLL_S)
            is_connected = self._tunnelled.pop(peer, False) or await self._member.is_connected(theirs.peer_id)
        if is_connected:
            self._obstacle = None
        else:
            self._note_obstacle(theirs)

    async def _answer(self, stream: Stream) -> None:
        method, body = wire.decode_request(await visits.read_frame(stream, wire.MAX_REQUEST_BYTES))
        total = 0
        try:
            if method not in QUESTIONS:
                raise wire.unknown_method(method)
            async with closing(self._member.answer(stream.peer, method, body)) as items:
                async for item in items:
                    total += len(item)
                    wire.check_size("the answer", total, MAX_ANSWER_BYTES)
                    visits.write_frame(stream, wire.encode_reply(item))
        except PeerError as error:
            visits.write_frame(stream, wire.encode_failure(error))
        visits.write_frame(stream, b"")

    # -- asking without joining -------------------------------------------------------------------------------------

    async def browse(self, secret: bytes, limit: int) -> list[str]:
        """Return peers that announce a secret's name and can be asked now. Raises Unreachable without IPFS."""
        daemon = await self._presence.connected()
        if daemon is None:
            raise Unreachable(NO_NETWORK)
        found = await daemon.find(name_of(secret, time.time()), min(limit, MAX_FOUND))
        results = await asyncio.gather(*(daemon.connect(peer, routes) for peer, routes in found.items()))
        connected = [peer for peer, is_connected in zip(found, results, strict=True) if is_connected]
        self._contacts |= dict.fromkeys(connected, secret)
        return connected

    def is_contact(self, peer: str) -> bool:
        return peer in self._contacts

    async def ask(self, peer: str, method: str, body: bytes, timeout_s: float) -> AsyncGenerator[bytes]:
        """Yield the answer of a peer that `browse` returned. Raises PeerError."""
        items: list[bytes] = []
        try:
            async with asyncio.timeout(timeout_s):
                daemon = await self._presence.connected()
                if daemon is None:
                    raise Unreachable(NO_NETWORK)
                stream = await visits.knock(daemon, peer, self._contacts[peer], Purpose.QUESTION)
                with contextlib.closing(stream.writer):
                    visits.write_frame(stream, wire.encode_request(method, body))
                    total = 0
                    while frame := await visits.read_frame(stream, 1 + MAX_CALL_BYTES):
                        total += len(frame)
                        if total > 2 * MAX_ANSWER_BYTES:
                            raise TooLarge("an answer without an end", peer=peer)
                        items.append(wire.decode_reply(frame, peer))
        except ERRORS:
            raise Unreachable(f"no reply to {method} through the IPFS network", peer=peer) from None
        for item in items:
            yield item
