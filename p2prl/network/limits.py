"""Limits on peers' requests and on our traffic, and counts of the bytes sent and received.

New keys are peers without a track record. Identities cost nothing, so they all share one budget.

In any t seconds a bucket allows at most its burst plus rate * t. A refused request costs nothing, so a peer that
slows down is served again. Every table is bounded. Only `ConcurrencyLimiter` and `LoopTimeLimiter` wait by themselves.
"""

import asyncio
import contextlib
import math
import types
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from functools import partial
from typing import Any

import msgspec

from p2prl.errors import OverQuota
from p2prl.network.transport import Traffic
from p2prl.runtime.bounded import BoundedDict

MAX_PEERS = 1024
REQUESTS_PER_S = 50.0
NEWCOMER_ONE_IN = 4  # all new keys together get one in so many groups of a step, and that share of what a node serves
BURST_S = 10.0  # an idle peer can save up requests for so many seconds
MIN_WAIT_S = 1e-4  # event loops can't wait for less: the debt is added to the next wait
MAX_WAIT_S = 5.0  # a request that would be delayed for longer is refused
LOOP_SHARE = 0.1  # of the event loop's time, for the requests of one peer
LOOP_BURST_S = 10.0
UPLINK_S = 3.0  # continuous upload time for one measurement: buffers absorb the first second


class PerPeerLru[T]:
    """A row for each peer, made on demand; beyond MAX_PEERS the least recently used row is dropped."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._rows = BoundedDict[str, T](MAX_PEERS)

    def __getitem__(self, key: str) -> T:
        if key not in self._rows:
            self._rows[key] = self._make()
        self._rows.move_to_end(key)
        return self._rows[key]

    def __len__(self) -> int:
        return len(self._rows)


class TokenBucket:
    """A token bucket that may go into debt. `rate` is an amount a second, None for no limit."""

    def __init__(self, rate: float | None, burst_s: float) -> None:
        self.rate = rate
        self._burst_s = burst_s
        self._tokens = 0.0
        self._at = -math.inf  # full when it is first used

    def take(self, amount: float, now: float) -> float:
        """Reserve `amount` and return the seconds to wait before using it. A negative amount returns tokens."""
        if self.rate is None:
            return 0.0
        self._tokens = min(self._tokens + (now - self._at) * self.rate, self._burst_s * self.rate) - amount
        self._at = now
        wait_s = -self._tokens / self.rate
        return wait_s if wait_s > MIN_WAIT_S else 0.0

    def set_rate(self, rate: float | None, now: float) -> None:
        """Change the rate from now on. Debt stays, and earlier waits are not revised."""
        self.take(0, now)
        self.rate = rate
        if rate is None:
            self._at = -math.inf


class Uplink:
    """Measures how fast this node uploads.

    What takes less than UPLINK_S is not measured: such a connection is fast enough.
    """

    def __init__(self) -> None:
        self._rates = deque[float](maxlen=16)  # the lower ones are those of slow receivers
        self._began = 0.0
        self._last = -math.inf
        self._num_bytes = 0
        self.rate = 0  # bytes a second; updated only when it halves or doubles, so that it is seldom announced

    def sent(self, num_bytes: int, now: float) -> None:
        """Count a stream item that the transport has just accepted."""
        if now - self._last > 1.0:
            self._began = now
            self._num_bytes = 0
        else:
            self._num_bytes += num_bytes
        self._last = now
        if now - self._began >= UPLINK_S:
            self._rates.append(self._num_bytes / (now - self._began))
            self._began = now
            self._num_bytes = 0
            if not self.rate / 2 <= max(self._rates) <= self.rate * 2:
                self.rate = int(max(self._rates))


class RequestLimiter:
    """Paces the requests of each peer."""

    def __init__(self) -> None:
        self._buckets = PerPeerLru(lambda: TokenBucket(REQUESTS_PER_S, BURST_S))

    def ask(self, peer: str, now: float) -> float:
        """Return the seconds by which to delay a request. Raises OverQuota when that would be over MAX_WAIT_S."""
        wait_s = self._buckets[peer].take(1, now)
        if wait_s <= MAX_WAIT_S:
            return wait_s
        self._buckets[peer].take(-1, now)
        raise OverQuota(f"more than {REQUESTS_PER_S:g} requests a second, {wait_s:.1f} s behind: ask less often")


class ConcurrencyLimiter:
    """Bounds the requests that run at once: `per_peer` and `total`. `waiting` more of each peer wait for a slot.

    New keys together have a quarter. Half of that is kept for the first request of each, so that a few can't fill it.
    """

    def __init__(self, *, per_peer: int, total: int, waiting: int) -> None:
        self._per_peer = per_peer
        self._max_pending = per_peer + waiting
        self._total = asyncio.Semaphore(total)
        self._new = asyncio.Semaphore(max(1, total // NEWCOMER_ONE_IN))
        self._new_extra = asyncio.Semaphore(max(1, total // NEWCOMER_ONE_IN // 2))
        self._peers: dict[str, tuple[asyncio.Semaphore, int]] = {}

    @contextlib.asynccontextmanager
    async def slot(self, peer: str, is_new: bool = False) -> AsyncIterator[None]:
        own, num_pending = self._peers.get(peer) or (asyncio.Semaphore(self._per_peer), 0)
        if num_pending >= self._max_pending:
            raise OverQuota(f"{num_pending} of your requests are running or waiting: send fewer at once")
        self._peers[peer] = own, num_pending + 1
        try:
            free = contextlib.nullcontext()
            async with (
                own,
                self._new_extra if is_new and num_pending else free,
                self._new if is_new else free,
                self._total,
            ):
                yield
        finally:
            num_pending = self._peers[peer][1] - 1
            if num_pending:
                self._peers[peer] = own, num_pending
            else:
                del self._peers[peer]


class LoopTimeLimiter:
    """Bounds the event loop's time that requests take: a few bytes can ask for a long search, which delays heartbeats.

    A peer that has used LOOP_SHARE is refused. New keys share a quarter of the time. `cpu` gives this thread's CPU seconds.
    """

    def __init__(self, now: Callable[[], float], cpu: Callable[[], float]) -> None:
        self._now = now
        self._cpu = cpu
        self._peers = PerPeerLru(lambda: TokenBucket(LOOP_SHARE, LOOP_BURST_S))
        self._new = TokenBucket(1 / NEWCOMER_ONE_IN, 1.0)
        self._new_turn = asyncio.Lock()

    async def run[T](self, peer: str, is_new: bool, begin: Callable[[], Awaitable[T]]) -> T:
        """Do the work of a request when the peer may have it done. Raises OverQuota."""
        if is_new:
            async with self._new_turn:
                if wait_s := self._new.take(0, self._now()):
                    await asyncio.sleep(wait_s)
        if wait_s := self._peers[peer].take(0, self._now()):
            raise OverQuota(f"your requests took too much of this node's time: ask again in {wait_s:.1f} s")
        buckets = [self._peers[peer], self._new] if is_new else [self._peers[peer]]
        return await self._charged(begin().__await__(), buckets)

    @types.coroutine
    def _charged[T](self, work: Generator[Any, Any, T], buckets: list[TokenBucket]) -> Generator[Any, Any, T]:
        """Await `work`, and take the time between its waits from the buckets."""
        resume = partial(work.send, None)
        while True:
            began = self._cpu()
            try:
                awaited = resume()
            except StopIteration as end:
                return end.value
            finally:
                spent_s = self._cpu() - began
                for bucket in buckets:
                    bucket.take(spent_s, self._now())
            try:
                resume = partial(work.send, (yield awaited))
            except BaseException as error:  # noqa: BLE001  such as a cancellation, which is for `work`
                resume = partial(work.throw, error)


class PeerTraffic(msgspec.Struct):
    """Bytes exchanged with one peer since the start."""

    sent_bytes: int = 0
    received_bytes: int = 0


class Meter:
    """Counts bytes by peer and by the last part of the topic or method."""

    def __init__(self) -> None:
        self.peers = PerPeerLru(PeerTraffic)
        self._sent: Counter[str] = Counter()
        self._received: Counter[str] = Counter()

    def sent(self, name: str, num_bytes: int, peer: str = "") -> None:
        self._sent[name.rsplit("/", 1)[-1]] += num_bytes
        if peer:
            self.peers[peer].sent_bytes += num_bytes

    def received(self, name: str, num_bytes: int, peer: str = "") -> None:
        self._received[name.rsplit("/", 1)[-1]] += num_bytes
        if peer:
            self.peers[peer].received_bytes += num_bytes

    def traffic(self) -> Traffic:
        return Traffic(dict(self._sent), dict(self._received))
