"""Numbered events in a ring buffer that any number of readers follow, each at its own speed.

Any thread may publish.

Invariants: ids rise by 1. All readers read from the ring, so a slow one costs nothing. A reader that asks for events that
have left the ring, or for an id of an earlier run of the daemon, gets a `RESET` and continues with new events.
"""

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterable

import msgspec

TYPES = ("status", "step", "rollout", "peer", "health", "log")
RESET = "reset"
CAPACITY = 4096


class Event(msgspec.Struct, frozen=True):
    id: int
    type: str
    data: bytes  # JSON, encoded once for all readers


class EventBuffer:
    """Holds the newest `capacity` events. Each run of the daemon needs another `first_id`, such as its start in ms."""

    def __init__(self, capacity: int = CAPACITY, first_id: int = 1) -> None:
        self._events: deque[Event] = deque(maxlen=capacity)
        self._next_id = first_id
        self._lock = threading.Lock()
        self._readers: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        self._closed = False

    @property
    def last_id(self) -> int:
        return self._next_id - 1

    def publish(self, kind: str, data: object) -> Event:
        assert kind in TYPES, kind
        body = data if isinstance(data, bytes) else msgspec.json.encode(data)
        with self._lock:
            event = Event(self._next_id, kind, body)
            self._next_id += 1
            self._events.append(event)
        self._wake()
        return event

    def close(self) -> None:
        """End each subscription after the last event in the ring."""
        self._closed = True
        self._wake()

    async def subscribe(self, since: int | None = None, kinds: Iterable[str] = TYPES) -> AsyncIterator[Event]:
        """Yield events after id `since` (None: from now on) until `close`."""
        wanted = {*kinds, RESET}
        woken = asyncio.Event()
        self._readers[woken] = asyncio.get_running_loop()
        position = self.last_id if since is None else since
        try:
            while True:
                woken.clear()
                for event in self._after(position):
                    if event.type in wanted:
                        yield event
                    position = event.id
                if position != self.last_id:
                    continue
                if self._closed:
                    return
                await woken.wait()
        finally:
            del self._readers[woken]

    def _after(self, position: int) -> list[Event]:
        with self._lock:
            oldest = self._events[0].id if self._events else self._next_id
            if position < oldest - 1 or position >= self._next_id:
                return [Event(self._next_id - 1, RESET, b"{}")]
            return [self._events[index] for index in range(position - oldest + 1, len(self._events))]

    def _wake(self) -> None:
        for woken, loop in list(self._readers.items()):
            if not loop.is_closed():
                loop.call_soon_threadsafe(woken.set)
