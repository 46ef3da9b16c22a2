"""A transport that limits the requests of peers, keeps our traffic under its caps, and counts bytes.

Peers with the same `limit_key` share one set of limits. `on_fault` hears of every fault in a request or message.

A peer that asks too often is delayed, then refused, without delaying other peers. Both caps hold within 5 % over
any 5 s and may change at any time. Under a cap, peers that download from us at the same time get equal shares, however many
streams each has; without one, TCP shares the bandwidth between connections, and each peer has one. Gossip and small calls
never wait for a cap: streams slow down for them. New keys (peers without a track record) together have a quarter of the
concurrent requests, of the event loop's time, and of the cap while other peers download.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial

from p2prl.errors import PeerError, Unreachable
from p2prl.network.addresses import LAN
from p2prl.network.limits import (
    NEWCOMER_ONE_IN,
    ConcurrencyLimiter,
    LoopTimeLimiter,
    Meter,
    PeerTraffic,
    PerPeerLru,
    RequestLimiter,
    TokenBucket,
    Uplink,
)
from p2prl.network.transport import (
    MAX_ITEM_BYTES,
    CallHandler,
    StreamHandler,
    TopicHandler,
    Traffic,
    Transport,
    closing,
)
from p2prl.runtime.clock import Clock

# Peers share a cap by turns. A turn is shorter than the items that they ask for, or small items would get a small share.
TURN_BYTES = 16 * 2**10
TURN_S = 0.001
CAP_BURST_S = 0.1
IDLE_S = 1.0  # without an upload to other peers, until new keys have the whole cap
SMALL_BYTES = 4 * 2**10  # replies up to this size are sent at once: heartbeats, votes
MIN_ITEM_BYTES = 4 * 2**10
UP_ITEM_S = 0.05  # an item has as many bytes as the cap allows in this time
DOWN_ITEM_S = 0.02


class MeteredTransport:
    """`up` and `down` are caps in bytes a second, None for no cap. `cpu` gives this thread's CPU seconds.

    While `may_stream` is false for a method, its streams are refused, and those under way end.
    """

    def __init__(
        self,
        inner: Transport,
        clock: Clock,
        *,
        is_new: Callable[[str], bool],
        on_fault: Callable[[str, PeerError], None] = lambda peer, error: None,
        up: float | None = None,
        down: float | None = None,
        limit_key: Callable[[str], str] = lambda peer: peer,
        cpu: Callable[[], float] = lambda: 0.0,
        may_stream: Callable[[str], bool] = lambda method: True,
    ) -> None:
        self._inner = inner
        self._may_stream = may_stream
        self._now = clock.monotonic
        self.limit_key = limit_key
        self.peer_id = inner.peer_id
        self.addresses = inner.addresses
        self.on_state = inner.on_state
        self.start = inner.start
        self.stop = inner.stop
        self.join = inner.join
        self.peers = inner.peers
        self.network = inner.network
        self.host = inner.host
        self.is_relayed = inner.is_relayed
        self.dial = inner.dial
        self.use_meeting = inner.use_meeting
        self.meeting_state = inner.meeting_state
        self.meet = inner.meet
        self.browse = inner.browse
        self.confirm = inner.confirm
        self.on_fault = on_fault
        self._up = TokenBucket(up, CAP_BURST_S)
        self._down = TokenBucket(down, CAP_BURST_S)
        # By limit key, so that only one chunk of each peer's uploads waits for the cap at a time.
        self._upload_locks = PerPeerLru(asyncio.Lock)
        self.is_new = is_new
        self._new_turn = asyncio.Lock()
        self._proven_at = -math.inf  # when we last uploaded to a peer that is not new
        self.answered_at = -math.inf  # when any peer last answered a call
        self._requests = RequestLimiter()
        self._messages = RequestLimiter()
        self._loop_time = LoopTimeLimiter(self._now, cpu)
        self._calls = ConcurrencyLimiter(per_peer=32, total=256, waiting=96)
        self._streams = ConcurrencyLimiter(per_peer=8, total=64, waiting=24)
        self._topics: dict[str, list[TopicHandler]] = {}
        self._meter = Meter()
        self._uplink = Uplink()

    @property
    def rates(self) -> tuple[float | None, float | None]:
        """Return the caps for upload and download."""
        return self._up.rate, self._down.rate

    @property
    def uplink(self) -> int:
        """Return the bytes a second that this node can send over the internet; 0 while it is not known."""
        measured = self._uplink.rate
        cap = int(self._up.rate or 0)
        return min(measured, cap) if measured and cap else measured or cap

    def set_rates(self, up: float | None, down: float | None) -> None:
        self._up.set_rate(up, self._now())
        self._down.set_rate(down, self._now())

    def up_item_bytes(self) -> int:
        """Return the size of the longest item to send, so that a capped upload flows evenly."""
        return _item_bytes(self._up.rate, UP_ITEM_S)

    def down_item_bytes(self) -> int:
        """Return the size of the longest item to request, so that a capped download flows evenly."""
        return _item_bytes(self._down.rate, DOWN_ITEM_S)

    def with_peer(self, peer: str) -> PeerTraffic:
        """Return the bytes exchanged with `peer`."""
        return self._meter.peers[peer]

    def traffic(self) -> Traffic:
        return self._meter.traffic()

    def serve(self, method: str, handler: CallHandler) -> None:
        async def limited(peer: str, body: bytes) -> bytes:
            async with self._admitted(peer, method, body, self._calls):
                reply = await self._loop_time.run(self.limit_key(peer), self.is_new(peer), partial(handler, peer, body))
            if len(reply) > SMALL_BYTES:
                await self._wait_for_cap(peer, len(reply))
                self._meter.sent(method, len(reply), peer)
            else:
                self._sent(method, len(reply), peer)
            return reply

        self._inner.serve(method, limited)

    def serve_stream(self, method: str, handler: StreamHandler) -> None:
        def check_pause() -> None:
            if not self._may_stream(method):
                raise Unreachable("this node is paused")

        async def limited(peer: str, body: bytes) -> AsyncIterator[bytes]:
            async with self._admitted(peer, method, body, self._streams), closing(handler(peer, body)) as items:
                check_pause()
                # Later items cost in proportion to their bytes, which the peer must take.
                item = await self._loop_time.run(self.limit_key(peer), self.is_new(peer), partial(_next, items))
                while item is not None:
                    await self._wait_for_cap(peer, len(item))
                    check_pause()
                    self._meter.sent(method, len(item), peer)
                    yield item
                    if self.network(peer) != LAN:
                        self._uplink.sent(len(item), self._now())
                    item = await _next(items)

        self._inner.serve_stream(method, limited)

    def subscribe(self, topic: str, handler: TopicHandler) -> None:
        """Add a handler. Every handler of a topic gets each message, even if another one raises."""
        if topic not in self._topics:
            self._topics[topic] = []
            self._inner.subscribe(topic, partial(self._on_message, topic))
        self._topics[topic].append(handler)

    def _on_message(self, topic: str, publisher: str, data: bytes) -> None:
        self._meter.received(topic, len(data), publisher)
        try:
            self._messages.ask(self.limit_key(publisher), self._now())
        except PeerError as error:
            self.on_fault(publisher, error)
            return
        for handler in self._topics[topic]:
            try:
                handler(publisher, data)
            except PeerError as error:
                self.on_fault(publisher, error)

    @contextlib.asynccontextmanager
    async def _admitted(self, peer: str, method: str, body: bytes, slots: ConcurrencyLimiter) -> AsyncIterator[None]:
        """Run a request within the peer's limits and report its fault."""
        self._meter.received(method, len(body), peer)
        key = self.limit_key(peer)
        try:
            await asyncio.sleep(self._requests.ask(key, self._now()))
            async with slots.slot(key, self.is_new(peer)):
                yield
        except PeerError as error:
            self.on_fault(peer, error)
            raise

    async def _wait_for_cap(self, peer: str, num_bytes: int) -> None:
        """Wait until `num_bytes` to `peer` fit under the cap. Long items wait part by part, between those of other peers."""
        async with self._upload_locks[self.limit_key(peer)]:
            while num_bytes > 0:
                part = min(num_bytes, self.up_item_bytes())
                if self._up.rate and self.is_new(peer):
                    async with self._new_turn:
                        began = self._now()
                        await self._throttle_upload(part)
                        if self._up.rate and began - self._proven_at < IDLE_S:
                            # Stretch the turn, so that new keys get only their share of the cap.
                            await asyncio.sleep(began + NEWCOMER_ONE_IN * part / self._up.rate - self._now())
                else:
                    await self._throttle_upload(part)
                    self._proven_at = self._now()
                num_bytes -= part

    async def _throttle_upload(self, num_bytes: int) -> None:
        rate = self._up.rate
        num_turns = max(1, round(num_bytes / max(TURN_BYTES, rate * TURN_S))) if rate else 1
        taken = 0
        try:
            for turns_left in range(num_turns, 0, -1):
                turn = (num_bytes - taken) // turns_left
                taken += turn
                await asyncio.sleep(self._up.take(turn, self._now()))
        except asyncio.CancelledError:
            self._up.take(-taken, self._now())
            raise

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        self._sent(method, len(body), peer)
        reply = await self._inner.call(peer, method, body, timeout_s=timeout_s)
        self.answered_at = self._now()
        self._meter.received(method, len(reply), peer)
        self._down.take(len(reply), self._now())
        return reply

    async def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        self._sent(method, len(body), peer)
        items = self._inner.stream(peer, method, body, item_timeout_s=item_timeout_s, max_bytes=max_bytes)
        async with closing(items):
            async for item in items:
                self._meter.received(method, len(item), peer)
                await asyncio.sleep(self._down.take(len(item), self._now()))
                yield item

    async def publish(self, topic: str, data: bytes) -> None:
        self._sent(topic, len(data))
        await self._inner.publish(topic, data)

    async def put(self, key: str, value: bytes, *, ttl_s: float) -> bool:
        self._sent("directory", len(value))
        return await self._inner.put(key, value, ttl_s=ttl_s)

    async def get(self, key: str) -> dict[str, bytes]:
        records = await self._inner.get(key)
        self._meter.received("directory", sum(map(len, records.values())))
        return records

    def _sent(self, name: str, num_bytes: int, peer: str = "") -> None:
        """Count bytes that don't wait for the cap; streams wait for them."""
        self._meter.sent(name, num_bytes, peer)
        self._up.take(num_bytes, self._now())


async def _next(items: AsyncIterator[bytes]) -> bytes | None:
    return await anext(items, None)


def _item_bytes(rate: float | None, seconds: float) -> int:
    return MAX_ITEM_BYTES if rate is None else max(MIN_ITEM_BYTES, min(int(rate * seconds), MAX_ITEM_BYTES))
