"""Frames on a socket pair between the daemon and its children: 4 bytes of length, then one msgpack record.

The socket is inherited and has no path, so no other process can connect to it. Lengths are limited in case a child
misbehaves. Large data is passed as files.
"""

import _thread
import asyncio
import ctypes
import os
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from p2prl.errors import P2prlError

PR_SET_PDEATHSIG = 1  # linux/prctl.h
MAX_FRAME_BYTES = 256 * 2**20
ORPHAN_S = 12.0  # longer than a daemon waits before it kills a child that does not end
_HEADER = struct.Struct("<I")
_ENCODER = msgspec.msgpack.Encoder()


class PipeClosed(P2prlError):
    """The other end is gone or misbehaved, as the message says."""


def on_hangup(sock: socket.socket | int, act: Callable[[], None]) -> None:
    """Call `act` in a thread when the other end of a socket is gone."""
    waiter = select.poll()
    waiter.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))

    def wait() -> None:
        waiter.poll()
        act()

    # `Thread.start` would wait for ever if the new thread ran out of memory before it could report its start.
    _thread.start_new_thread(wait, ())


def exit_when_orphaned(fd: int) -> None:
    """End this child if it is still busy `ORPHAN_S` after its pipe has closed.

    A child reads its pipe only between pieces of work. If its daemon was killed, it would keep the GPU or a core until then.
    """

    def exit_later() -> None:
        time.sleep(ORPHAN_S)
        os._exit(1)

    on_hangup(fd, exit_later)


@contextmanager
def killed_with_parent() -> Iterator[None]:
    """Within, Linux kills this process when its parent dies. Unlike a thread, that also ends code that holds the GIL."""
    _set_death_signal(signal.SIGKILL)
    try:
        yield
    finally:
        _set_death_signal(signal.SIGCONT)


def _set_death_signal(number: int) -> None:
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)


class BlockingPipe[T]:
    """A child's end. `kind` is the type, or tagged union, that arrives."""

    def __init__(self, sock: socket.socket, kind: Any) -> None:
        self._socket = sock
        self._sending = threading.Lock()
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(kind)

    @classmethod
    def inherited(cls, fd: int, kind: Any) -> BlockingPipe[T]:
        """Open a child's end. The child gets SIGCONT when its daemon dies, in case `node/throttle.py` had suspended it."""
        _set_death_signal(signal.SIGCONT)
        return cls(socket.socket(fileno=fd), kind)

    def fileno(self) -> int:
        return self._socket.fileno()

    def detach(self) -> socket.socket:
        """Return the socket, for a child that reads it in another way."""
        return self._socket

    def send(self, record: object) -> None:
        try:
            with self._sending:
                self._socket.sendall(_frame(record))
        except OSError as error:
            raise PipeClosed(f"the daemon is gone: {error}") from None

    def receive(self) -> T:
        (length,) = _HEADER.unpack(self._read(_HEADER.size))
        return self._decoder.decode(self._read(_checked_length(length)))

    def _read(self, length: int) -> bytes:
        parts = bytearray()
        while len(parts) < length:
            try:
                part = self._socket.recv(min(length - len(parts), 2**20))
            except OSError as error:
                raise PipeClosed(f"the daemon is gone: {error}") from None
            if not part:
                raise PipeClosed("the daemon closed the pipe")
            parts += part
        return bytes(parts)


class AsyncPipe[T]:
    """The daemon's end, on its event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, kind: Any) -> None:
        self._reader = reader
        self._writer = writer
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(kind)

    @classmethod
    async def open(cls, sock: socket.socket, kind: Any) -> AsyncPipe[T]:
        reader, writer = await asyncio.open_connection(sock=sock)
        return cls(reader, writer, kind)

    async def send(self, record: object) -> None:
        try:
            self._writer.write(_frame(record))
            await self._writer.drain()
        except OSError:
            raise PipeClosed("ended") from None

    async def receive(self) -> T:
        try:
            (length,) = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
            return self._decoder.decode(await self._reader.readexactly(_checked_length(length)))
        except OSError, asyncio.IncompleteReadError:
            raise PipeClosed("ended") from None
        except msgspec.DecodeError as error:
            raise PipeClosed(f"sent an invalid reply: {error}") from None

    def close(self) -> None:
        self._writer.close()


def _frame(record: object) -> bytes:
    data = _ENCODER.encode(record)
    return _HEADER.pack(len(data)) + data


def _checked_length(length: int) -> int:
    if length > MAX_FRAME_BYTES:
        raise PipeClosed(f"sent a frame of {length} bytes, over the limit of {MAX_FRAME_BYTES}")
    return length
