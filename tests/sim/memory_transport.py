"""The swarm's network inside one process: a `Transport` for each node, over the running event loop.

Latency, loss, duplicates, cut streams, each node's own link, partitions, crashes and outages can change at any time. There is
no thread, socket or clock but the loop's. All randomness comes from one seeded generator and nothing is iterated in hash
order, so the same seed and program give the same trace.

A node reaches only nodes that it joined, directly or through others. A crashed peer fails calls after one latency, as a
closed connection does; a partition swallows them until their deadline.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from typing import Any

import msgspec

from p2prl.errors import PeerError, Truncated, Unreachable
from p2prl.network import wire
from p2prl.network.addresses import LAN
from p2prl.network.meeting import LISTING, Meeting, MeetingState
from p2prl.network.transport import (
    BY_IPFS,
    MAX_TOPIC_BYTES,
    CallHandler,
    JoinReport,
    StateHandler,
    StreamHandler,
    TopicHandler,
    closing,
)
from tests.sim.event_loop import context_of, is_asleep, release

SHARED = "p2prl/"
MAX_TAIL_S = 8.0
FRAME_BYTES = 16 * 2**10  # that the streams on a link send in turn
Observer = Callable[[float, str, str, str, str], None]


class Conditions(msgspec.Struct, frozen=True):
    """How the network treats messages. Probabilities are drawn for each message."""

    latency_s: float = 0.02  # one way, at least
    jitter_s: float = 0.02  # mean of an exponential delay on top: gossip overtakes itself
    loss: float = 0.0  # a gossiped message misses one subscriber; a call's connection breaks
    duplicate: float = 0.0  # a gossiped message comes twice (p2pd forgets what it saw after two minutes)
    cut: float = 0.0  # an item is the last of its stream
    bytes_per_s: float | None = None  # adds its time to calls and stream items
    tail: float = 0.0  # Pareto exponent of a further delay, in multiples of `latency_s`; 0: none


class Link(msgspec.Struct, frozen=True):
    """One node's connection to the internet. Its streams share the rates, in bytes a second; 0: unlimited."""

    latency_s: float = 0.0  # one way, on top of the network's
    up: float = 0.0
    down: float = 0.0


class MemoryNetwork:
    """Connects all nodes. `observer(time, event, source, target, name)` hears of every message and fault."""

    def __init__(self, seed: int, conditions: Conditions | None = None, observer: Observer | None = None) -> None:
        self.conditions = conditions or Conditions()
        self.random = random.Random(seed)
        self._observer = observer
        self._nodes: dict[str, MemoryTransport] = {}
        self._walls: list[tuple[frozenset[str], frozenset[str]]] = []
        self._next_island = 0
        self.networks: dict[str, str] = {}  # of peers that are not in the LAN
        self.links: dict[str, Link] = {}
        self.stands_for: dict[str, float] = {}  # by a stream's method: the bytes on a link for each of its bytes
        self._wires = defaultdict[tuple[str, str], asyncio.Lock](asyncio.Lock)  # by peer and direction

    def transport(self, peer_id: str, swarm: bytes = b"") -> MemoryTransport:
        """A new node, or after `crash` (or `stop`) the next life of one, without handlers. It is not started."""
        old = self._nodes.get(peer_id)
        if old is not None and old.is_up:
            raise ValueError(f"{peer_id} is still up: crash or stop it first")
        node = MemoryTransport(self, peer_id)
        node.swarm = swarm
        self._nodes = dict(sorted((self._nodes | {peer_id: node}).items()))
        return node

    def partition(self, one: Iterable[str], other: Iterable[str], *, one_way: bool = False) -> Callable[[], None]:
        """Let nothing pass between the two sets, or only from `other` to `one`. Returns a function that ends this."""
        senders, receivers = frozenset(one), frozenset(other)
        walls = [(senders, receivers)] if one_way else [(senders, receivers), (receivers, senders)]
        self._walls += walls

        def mend() -> None:
            self._walls = [wall for wall in self._walls if not any(wall is each for each in walls)]

        return mend

    def disconnect(self, peers: Iterable[str]) -> None:
        """Close all connections between these peers and the others, as a long outage does. Somebody must dial again."""
        islands = defaultdict[int, int](self.new_island)
        for node in filter(None, map(self.node, peers)):
            node.island = islands[node.island]

    def heal(self) -> None:
        """End every partition."""
        self._walls.clear()

    def crash(self, peer_id: str) -> None:
        """Like kill -9: running handlers, registrations and directory copies are gone. `transport` starts a new life."""
        self.note("crash", peer_id, "", "")
        self._nodes[peer_id].go_down()

    def outage(self, peer_id: str) -> None:
        """Like the death of the node's p2pd: nothing goes in or out until `recover`; registrations stay."""
        node = self._nodes[peer_id]
        if node.is_up:
            node.go_down()
            node.tell_state(False)

    def recover(self, peer_id: str) -> None:
        """Bring the node's p2pd back, rejoined to the peers that it knew."""
        node = self._nodes[peer_id]
        if not node.is_up:
            node.come_up(rejoin=True)
            node.tell_state(True)

    # -- for transports ---------------------------------------------------------------------------------------------

    def node(self, peer_id: str) -> MemoryTransport | None:
        """Return the node if it is up."""
        node = self._nodes.get(peer_id)
        return node if node is not None and node.is_up else None

    def up(self) -> list[MemoryTransport]:
        """Nodes that are up, in the order of their peer ids."""
        return [node for node in self._nodes.values() if node.is_up]

    def walled(self, one: str, other: str) -> bool:
        """Whether nothing passes from `one` to `other`."""
        return bool(self._walls) and any(one in senders and other in receivers for senders, receivers in self._walls)

    def reaches(self, one: MemoryTransport, other: MemoryTransport) -> bool:
        return one.is_up and other.is_up and one.island == other.island and not self.walled(one.peer_id, other.peer_id)

    def new_island(self) -> int:
        self._next_island += 1
        return self._next_island

    def merge(self, one: int, other: int) -> None:
        for node in self._nodes.values():
            if node.island == other:
                node.island = one

    def latency(self, num_bytes: int = 0) -> float:
        now = self.conditions
        jitter_s = self.random.expovariate(1 / now.jitter_s) if now.jitter_s > 0 else 0.0
        if now.tail:
            jitter_s += min(MAX_TAIL_S, now.latency_s * (self.random.paretovariate(now.tail) - 1))
        return now.latency_s + jitter_s + (num_bytes / now.bytes_per_s if now.bytes_per_s else 0.0)

    def between(self, one: str, other: str, num_bytes: int = 0) -> float:
        """Return the latency of one message between two peers."""
        return self.latency(num_bytes) + sum(self.links[peer].latency_s for peer in (one, other) if peer in self.links)

    async def carry(self, sender: str, receiver: str, num_bytes: int) -> None:
        """Wait until a stream's item has passed the sender's and the receiver's link."""
        ends = [(self.links[sender].up, sender, "up")] if sender in self.links else []
        ends += [(self.links[receiver].down, receiver, "down")] if receiver in self.links else []
        limited = [end for end in ends if end[0]]
        if len(limited) == 1:
            await self._occupy(*limited[0], num_bytes)
        elif limited:
            await asyncio.gather(*(self._occupy(*end, num_bytes) for end in limited))

    async def _occupy(self, rate: float, peer: str, direction: str, num_bytes: int) -> None:
        for start in range(0, num_bytes, FRAME_BYTES):
            async with self._wires[peer, direction]:
                await asyncio.sleep(min(FRAME_BYTES, num_bytes - start) / rate)

    def chance(self, probability: float) -> bool:
        return probability > 0 and self.random.random() < probability

    def note(self, event: str, source: str, target: str, name: str) -> None:
        if self._observer is not None:
            self._observer(asyncio.get_running_loop().time(), event, source, target, name)


class MemoryTransport:
    """One node's `Transport`, made by `MemoryNetwork.transport`."""

    def __init__(self, network: MemoryNetwork, peer_id: str) -> None:
        self._network, self.peer_id = network, peer_id
        self.context = context_of(peer_id)  # of its handlers
        self.swarm = b""  # only methods that begin with SHARED reach the nodes of another one
        self.is_up = False
        self.meeting: Meeting | None = None
        self.confirmed = ""
        self.island = 0  # nodes that joined each other share one
        self._rejoin_island = 0
        self._calls: dict[str, CallHandler] = {}
        self._streams: dict[str, StreamHandler] = {}
        self._topics: dict[str, TopicHandler] = {}
        self._state_handlers: list[StateHandler] = []
        self._tasks: dict[asyncio.Future[Any], None] = {}  # handlers at work; a dict: cancelled in a fixed order
        self.num_calls = Counter[str]()  # made or answered, by the last part of the method; a stream is one
        self.num_gossiped = Counter[str]()  # messages published or heard, by topic
        self._directory: dict[str, dict[str, tuple[bytes, float, float]]] = {}  # key, peer -> value, stored, expires

    async def start(self) -> None:
        if not self.is_up:
            self.come_up()

    async def stop(self) -> None:
        if self.is_up:
            self.go_down()

    def addresses(self) -> Sequence[str]:
        return (f"/memory/{self.peer_id}/p2p/{self.peer_id}",)

    async def join(self, addresses: Sequence[str]) -> list[JoinReport]:
        reports = []
        for address in addresses:
            peer = address.rsplit("/", 1)[-1]
            await asyncio.sleep(self._network.latency())
            other = self._network.node(peer)
            is_walled = self._network.walled(self.peer_id, peer) or self._network.walled(peer, self.peer_id)
            if self.is_up and other is not None and not is_walled:
                self._network.merge(other.island, self.island)
                reports.append(JoinReport(address, peer=peer))
            else:
                reports.append(JoinReport(address, error="no answer from this address"))
        return reports

    async def dial(self, address: str) -> JoinReport:
        (report,) = await self.join([address])
        return report

    async def use_meeting(self, meeting: Meeting | None) -> None:
        self.meeting = meeting

    def meeting_state(self) -> MeetingState:
        return MeetingState(now="announced" if self.meeting else "off")

    async def meet(self) -> list[JoinReport]:
        """Stand in for the IPFS network: join the nodes that announce our secret, whatever their addresses."""
        if self.meeting is None:
            return []
        met = await self.browse(self.meeting.secret, 16)
        return [JoinReport(BY_IPFS, peer=peer) for peer in met] or [JoinReport(BY_IPFS, error="nobody is announced")]

    async def browse(self, secret: bytes, limit: int) -> list[str]:
        found = [
            node.addresses()[0]
            for node in self._network.up()
            if node is not self and node.meeting and node.meeting.announces
            if node.meeting.secret == secret or (node.meeting.is_listed and secret == LISTING)
        ]
        return [report.peer for report in await self.join(found[:limit]) if report.peer]

    def confirm(self, address: str) -> None:
        self.confirmed = address

    async def peers(self) -> frozenset[str]:
        return frozenset(node.peer_id for node in self._others())

    def network(self, peer: str) -> str:
        return self._network.networks.get(peer, LAN)

    def host(self, peer: str) -> str:
        return ""

    def is_relayed(self, peer: str) -> bool:
        return not self.network(peer)

    def on_state(self, handler: StateHandler) -> None:
        self._state_handlers.append(handler)

    # -- messages ---------------------------------------------------------------------------------------------------

    async def publish(self, topic: str, data: bytes) -> None:
        wire.check_size("a message", len(data), MAX_TOPIC_BYTES)
        network = self._network
        loop = asyncio.get_running_loop()
        self.num_gossiped[topic] += 1
        for node in self._others():
            if topic not in node._topics or node.swarm != self.swarm:
                continue
            if network.chance(network.conditions.loss):
                network.note("lost", self.peer_id, node.peer_id, topic)
                continue
            for _ in range(2 if network.chance(network.conditions.duplicate) else 1):
                latency_s = network.between(self.peer_id, node.peer_id, len(data))
                loop.call_later(latency_s, node._hear, self, topic, data, context=node.context.copy())

    def subscribe(self, topic: str, handler: TopicHandler) -> None:
        self._topics[topic] = handler

    def _hear(self, source: MemoryTransport, topic: str, data: bytes) -> None:
        # A message already on its way survives its sender, not a wall or its receiver.
        if not self.is_up or self._network.walled(source.peer_id, self.peer_id):
            return
        self.num_gossiped[topic] += 1
        self._network.note("gossip", source.peer_id, self.peer_id, topic)
        try:
            self._topics[topic](source.peer_id, data)
        except PeerError as error:  # the publisher's fault: it must not reach the loop
            self._network.note(f"refused {error.code}", source.peer_id, self.peer_id, topic)

    def serve(self, method: str, handler: CallHandler) -> None:
        self._calls[method] = handler

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        wire.encode_request(method, body)  # checks the sizes
        deadline = asyncio.get_running_loop().time() + timeout_s
        target = await self._reach(peer, method, len(body), deadline)
        reply = await self._result(target, target._answer(self.peer_id, method, body), method, deadline)
        await self._travel(target, len(reply), method, deadline, is_reply=True)
        return wire.decode_reply(reply, peer)

    async def _answer(self, peer: str, method: str, body: bytes) -> bytes:
        if method not in self._calls:
            return wire.encode_failure(wire.unknown_method(method))
        return await wire.handle_call(self._calls[method], method, peer, body)

    def serve_stream(self, method: str, handler: StreamHandler) -> None:
        self._streams[method] = handler

    async def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        wire.encode_request(method, body)  # checks the sizes
        loop = asyncio.get_running_loop()
        target = await self._reach(peer, method, len(body), loop.time() + item_timeout_s)
        if method not in target._streams:
            raise wire.unknown_method(method, peer)
        total = 0
        async with closing(wire.handle_stream(target._streams[method], method, self.peer_id, body)) as items:
            while True:
                deadline = loop.time() + item_timeout_s
                item = await self._result(target, anext(items, None), method, deadline, started=total > 0)
                if item is None:
                    return
                wire.check_item(len(item), total, max_bytes, peer)
                await self._carry(peer, len(item), method, deadline)
                latency_s = 0.0 if total and self._network.links else None  # items follow each other without a pause
                await self._travel(
                    target, len(item), method, deadline, started=True, is_reply=True, latency_s=latency_s
                )
                if self._network.chance(self._network.conditions.cut):
                    raise Truncated(f"{method} was cut after {total} bytes", peer=peer)
                total += len(item)
                yield item

    async def put(self, key: str, value: bytes, *, ttl_s: float) -> bool:
        await asyncio.sleep(self._network.latency(len(value)))
        if not self.is_up:
            return False
        now = asyncio.get_running_loop().time()
        others = self._others()
        for node in (self, *others):
            node._directory.setdefault(key + self.swarm.hex(), {})[self.peer_id] = (value, now, now + ttl_s)
        return bool(others)

    async def get(self, key: str) -> dict[str, bytes]:
        await asyncio.sleep(2 * self._network.latency())
        if not self.is_up:
            return {}
        now = asyncio.get_running_loop().time()
        newest: dict[str, tuple[bytes, float]] = {}
        records = None
        for node in (self, *self._others()):
            before, records = records, node._directory.get(key + self.swarm.hex(), {})
            if records == before:
                continue  # most nodes have the same copy
            for peer in [peer for peer, (_, _, expires) in records.items() if expires <= now]:
                del records[peer]
            for peer, (value, stored, _) in records.items():
                if peer not in newest or stored > newest[peer][1]:
                    newest[peer] = (value, stored)
        return {peer: newest[peer][0] for peer in sorted(newest)}

    # -- for the network --------------------------------------------------------------------------------------------

    def come_up(self, *, rejoin: bool = False) -> None:
        self.is_up = True
        self.island = self._rejoin_island if rejoin else self._network.new_island()

    def go_down(self) -> None:
        self.is_up = False
        self._rejoin_island, self.island = self.island, 0
        self._directory.clear()
        for task in tuple(self._tasks):
            task.cancel()

    def tell_state(self, is_up: bool) -> None:
        for handler in self._state_handlers:
            handler(is_up)

    def _others(self) -> list[MemoryTransport]:
        return [node for node in self._network.up() if node is not self and self._network.reaches(self, node)]

    async def _reach(self, peer: str, method: str, num_bytes: int, deadline: float) -> MemoryTransport:
        """Carry the request to its target. Raises Unreachable."""
        if not self.is_up:
            raise Unreachable("our own network is down", peer=peer)
        target = self._network.node(peer)
        if target is None or target is self:
            await asyncio.sleep(self._network.latency())
            raise Unreachable(f"{peer} is not there", peer=peer)
        await self._travel(target, num_bytes, method, deadline)
        if target.swarm != self.swarm and not method.startswith(SHARED):
            raise Unreachable(f"{peer} does not speak this swarm's protocol", peer=peer)
        self._network.note("ask", self.peer_id, peer, method)
        for node in (self, target):
            node.num_calls[method.rsplit("/", 1)[-1]] += 1
        return target

    async def _carry(self, sender: str, num_bytes: int, method: str, deadline: float) -> None:
        try:
            if self._network.links:
                async with asyncio.timeout_at(deadline):
                    factor = self._network.stands_for.get(method.rsplit("/", 1)[-1], 1)
                    await self._network.carry(sender, self.peer_id, round(factor * num_bytes))
        except TimeoutError:
            raise Unreachable(f"no item of {method} in time", peer=sender) from None

    async def _travel(
        self,
        target: MemoryTransport,
        num_bytes: int,
        method: str,
        deadline: float,
        *,
        started: bool = False,
        is_reply: bool = False,
        latency_s: float | None = None,
    ) -> None:
        """Wait for one way over the network, as long as the connection stands and not beyond the deadline."""
        loop, network = asyncio.get_running_loop(), self._network
        lost = network.chance(network.conditions.loss)
        if latency_s is None:
            latency_s = network.between(self.peer_id, target.peer_id, num_bytes)
        left_s = max(0.0, deadline - loop.time())
        await asyncio.sleep(min(latency_s, left_s))
        if not (self.is_up and target.is_up) or lost or self.island != target.island:
            raise _broken(target.peer_id, method, started)
        walled = network.walled(*(target.peer_id, self.peer_id)[:: 1 if is_reply else -1])
        if walled:
            await asyncio.sleep(max(0.0, deadline - loop.time()))
        if walled or latency_s > left_s:
            raise Unreachable(f"no reply to {method} in time", peer=target.peer_id)

    async def _result[T](
        self, target: MemoryTransport, work: Awaitable[T], method: str, deadline: float, *, started: bool = False
    ) -> T:
        """Run `work` as the target's task: it ends with the target, with us, or at the deadline."""
        peer = target.peer_id
        context = target.context.copy()
        coroutine = work if asyncio.iscoroutine(work) else _awaited(work)
        task = asyncio.get_running_loop().create_task(coroutine, context=context)
        target._tasks[task] = None
        try:
            await asyncio.wait((task,), timeout=max(0.0, deadline - asyncio.get_running_loop().time()))
        finally:
            target._tasks.pop(task, None)
            is_late = not task.done()
            if is_late:
                if is_asleep(peer):  # or its end would wait for the target
                    release(context)
                task.cancel()
                await asyncio.wait((task,))
        if is_late:
            raise Unreachable(f"no reply to {method} in time", peer=peer)
        if task.cancelled():
            raise _broken(peer, method, started)
        if isinstance(error := task.exception(), PeerError):
            raise wire.decode_error(wire.encode_error(error), peer)  # as it would arrive
        return task.result()


async def _awaited[T](work: Awaitable[T]) -> T:
    return await work


def _broken(peer: str, method: str, started: bool) -> PeerError:
    """Return the error of a connection that broke; `started` once a stream's first item came."""
    return (Truncated if started else Unreachable)(f"the connection broke during {method}", peer=peer)
