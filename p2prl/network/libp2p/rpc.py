"""Unary calls and streams between peers, over p2pd (the libp2p daemon).

A stream has an explicit end mark, since p2pd does not tell a broken stream from a complete one.

A frame is 4 bytes of length and an item. Two lengths are marks: END is followed by the number of items and their total
length, ERROR by a length and an error. Items are not hashed, as the connection is authenticated. Lengths are checked before
data is read, each item has a timeout on both sides, and both ends always close the stream.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
import logging
import struct
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial
from typing import Any

from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.datastructures import StreamInfo
from hivemind.proto import p2pd_pb2

from p2prl.errors import BadRecord, PeerError, Truncated, Unreachable
from p2prl.network import wire
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session, peer_bytes
from p2prl.network.transport import CallHandler, StreamHandler

SHARED = "p2prl/"


class Methods[T]:
    """Handlers by method, under two libp2p protocols.

    One protocol carries the methods of this swarm, the other those that all swarms share (named p2prl/...). So a
    restarted p2pd needs only two registrations, and swarms can't call each other's methods.
    """

    def __init__(self, kind: str, prefix: str) -> None:
        self._own = f"/p2prl/1/{prefix}/{kind}"
        self._shared = f"/p2prl/1/{kind}"
        self.protocols = self._own, self._shared
        self._handlers: dict[str, T] = {}

    def serve(self, method: str, handler: T) -> None:
        self._handlers[method] = handler

    def get(self, method: str) -> T | None:
        return self._handlers.get(method)

    def protocol(self, method: str) -> str:
        return self._shared if method.startswith(SHARED) else self._own

    def find(self, protocol: str, request: bytes) -> tuple[T, str, bytes]:
        """Return handler, method and body. Raises TooLarge, BadRecord or the error of an unknown method."""
        method, body = wire.decode_request(request)
        handler = self._handlers.get(method)
        if handler is None or self.protocol(method) != protocol:
            raise wire.unknown_method(method)
        return handler, method, body


END = 0xFFFFFFFF
ERROR = 0xFFFFFFFE
REQUEST_TIMEOUT_S = 10.0
MAKE_ITEM_TIMEOUT_S = 60.0  # a handler may have to read or compute, and waits for the upload cap
SEND_ITEM_TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 10.0  # for the caller, after the end mark
_LENGTH = struct.Struct(">I")
_SUM = struct.Struct(">QQ")
_log = logging.getLogger(__name__)


class Streams:
    def __init__(self, prefix: str, session: Callable[[], Session], on_fault: Callable[[str, PeerError], None]) -> None:
        self._session = session
        self._on_fault = on_fault
        self.methods = Methods[StreamHandler]("stream", prefix)

    async def attach(self, session: Session) -> None:
        """Register the handlers with a new p2pd."""
        for protocol in self.methods.protocols:
            await session.p2p.add_binary_stream_handler(protocol, partial(self._serve, protocol))

    async def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        request = wire.encode_request(method, body)
        opening = p2pd_pb2.StreamOpenRequest(peer=peer_bytes(peer).to_bytes(), proto=[self.methods.protocol(method)])
        session = self._session()
        num_items = total = 0
        try:
            async with asyncio.timeout(item_timeout_s):
                reader, writer = await session.request(p2pd_pb2.Request.STREAM_OPEN, streamOpen=opening)
            with contextlib.closing(writer):
                async with asyncio.timeout(item_timeout_s):
                    await _write_frame(writer, request)
                while True:
                    async with asyncio.timeout(item_timeout_s):
                        item = await _read_item(reader, peer, num_items, total, max_bytes)
                    if item is None:
                        return
                    num_items += 1
                    total = total + len(item)
                    yield item
        except TimeoutError:
            raise Unreachable(f"no item of {method} within {item_timeout_s:g} s", peer=peer) from None
        except NETWORK_ERRORS as error:
            text = f"{method} was cut after {num_items} items: {str(error)[:200]}"
            raise (Truncated if num_items else Unreachable)(text, peer=peer) from None

    async def _serve(
        self, protocol: str, info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        peer = str(info.peer_id)
        with contextlib.closing(writer):
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    request = await _read_request(reader)
                handler, method, body = self.methods.find(protocol, request)
            except PeerError as error:
                self._on_fault(peer, error)
                writer.write(_error_mark(error))
            except NETWORK_ERRORS as error:
                _log.debug("a request of %s did not arrive whole: %r", peer, error)
            else:
                items = wire.handle_stream(handler, method, peer, body)
                await _until_gone(reader, _write_items(writer, items))


async def _read_item(
    reader: asyncio.StreamReader, peer: str, num_items: int, total: int, max_bytes: int
) -> bytes | None:
    """Return the item after `num_items` of `total` bytes; None at the end mark. Raises the error that the peer sent."""
    length = await _read_length(reader)
    if length == END:
        if _SUM.unpack(await reader.readexactly(_SUM.size)) != (num_items, total):
            raise BadRecord("a stream's end does not match its items", peer=peer)
        return None
    if length == ERROR:
        length = await _read_length(reader)
        wire.check_size("an error", length, wire.MAX_ERROR_BYTES, peer)
        raise wire.decode_error(await reader.readexactly(length), peer)
    wire.check_item(length, total, max_bytes, peer)
    return await reader.readexactly(length)


async def _write_items(writer: asyncio.StreamWriter, items: AsyncGenerator[bytes]) -> None:
    """Send the items and the mark of their end, or of the error that ended them."""
    num_items = total = 0
    async with contextlib.aclosing(items):
        try:
            while True:
                async with asyncio.timeout(MAKE_ITEM_TIMEOUT_S):
                    item = await anext(items, None)
                if item is None:
                    break
                num_items += 1
                total = total + len(item)
                async with asyncio.timeout(SEND_ITEM_TIMEOUT_S):
                    await _write_frame(writer, item)
            mark = _LENGTH.pack(END) + _SUM.pack(num_items, total)
        except PeerError as error:
            mark = _error_mark(error)
    writer.write(mark)


async def _until_gone(reader: asyncio.StreamReader, work: Coroutine[Any, Any, None]) -> None:
    """Run `work`, then wait until the caller closes the stream: p2pd may drop the end of one that we close first."""
    tasks = [asyncio.ensure_future(work), asyncio.ensure_future(reader.read(1))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if tasks[0].done() and tasks[0].exception() is None:
            await asyncio.wait(tasks[1:], timeout=CLOSE_TIMEOUT_S)
    finally:
        for task in tasks:
            task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            _log.debug("a stream ended early: %r", result)


async def _read_request(reader: asyncio.StreamReader) -> bytes:
    length = await _read_length(reader)
    wire.check_size("a request", length, wire.MAX_REQUEST_BYTES)
    return await reader.readexactly(length)


async def _read_length(reader: asyncio.StreamReader) -> int:
    return _LENGTH.unpack(await reader.readexactly(_LENGTH.size))[0]


async def _write_frame(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(_LENGTH.pack(len(data)))
    writer.write(data)
    await writer.drain()


def _error_mark(error: PeerError) -> bytes:
    data = wire.encode_error(error)
    return _LENGTH.pack(ERROR) + _LENGTH.pack(len(data)) + data


class Calls:
    """Unary calls: one request and one reply over p2pd's persistent connection."""

    def __init__(self, prefix: str, session: Callable[[], Session], on_fault: Callable[[str, PeerError], None]) -> None:
        self._session = session
        self._on_fault = on_fault
        self.methods = Methods[CallHandler]("call", prefix)

    async def attach(self, session: Session) -> None:
        """Register the handlers with a new p2pd."""
        for protocol in self.methods.protocols:
            await session.p2p._client.add_unary_handler(protocol, partial(self._handle, protocol))

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        request = wire.encode_request(method, body)
        target = peer_bytes(peer)
        calling = self._session().p2p._client.call_unary_handler(target, self.methods.protocol(method), request)
        try:
            reply = await asyncio.wait_for(calling, timeout_s)
        except TimeoutError:
            raise Unreachable(f"no reply to {method} within {timeout_s:g} s", peer=peer) from None
        except NETWORK_ERRORS as error:
            raise Unreachable(f"can't call {method}: {str(error)[:200]}", peer=peer) from None
        return wire.decode_reply(reply, peer)

    async def _handle(self, protocol: str, request: bytes, remote: PeerID) -> bytes:
        peer = str(remote)
        try:
            handler, method, body = self.methods.find(protocol, request)
        except PeerError as error:
            self._on_fault(peer, error)
            return wire.encode_failure(error)
        return await wire.handle_call(handler, method, peer, body)
