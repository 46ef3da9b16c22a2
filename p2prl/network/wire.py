"""The bytes of calls and streams, and how handlers answer them. No I/O.

A request is the method's length (1 byte), the method and the body. A reply is a status byte, then the body or an error:
its code, a zero byte, its message. Sizes are checked before anything is built or decoded.
"""

import logging
import re
from collections.abc import AsyncGenerator

from p2prl import errors
from p2prl.errors import BadRecord, PeerError, StoreError, TooLarge, Unreachable
from p2prl.network.transport import MAX_CALL_BYTES, MAX_ITEM_BYTES, CallHandler, StreamHandler, closing

MAX_METHOD_BYTES = 128
MAX_REQUEST_BYTES = 1 + MAX_METHOD_BYTES + MAX_CALL_BYTES
MAX_ERROR_BYTES = 1024
_OK = b"\0"
_FAILED = b"\1"
_CODE = re.compile(r"[a-z][a-z_]{0,39}")
_CLASSES: dict[str, type[PeerError]] = {
    kind.code: kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, PeerError)
}
_log = logging.getLogger(__name__)


def encode_request(method: str, body: bytes) -> bytes:
    name = method.encode()
    check_size("a method's name", len(name), MAX_METHOD_BYTES)
    check_size(f"a request of {method}", len(body), MAX_CALL_BYTES)
    return bytes([len(name)]) + name + body


def decode_request(data: bytes) -> tuple[str, bytes]:
    check_size("a request", len(data), MAX_REQUEST_BYTES)
    if not data or len(data) < 1 + data[0]:
        raise BadRecord("a request without a method")
    body = data[1 + data[0] :]
    check_size("a request", len(body), MAX_CALL_BYTES)
    try:
        return data[1 : 1 + data[0]].decode(), body
    except UnicodeDecodeError:
        raise BadRecord("a method's name is not text") from None


async def handle_call(handler: CallHandler, method: str, peer: str, body: bytes) -> bytes:
    """Return the handler's reply or error, encoded."""
    try:
        reply = await handler(peer, body)
        check_size(f"the reply of {method}", len(reply), MAX_CALL_BYTES)
        return encode_reply(reply)
    except PeerError as error:
        return encode_failure(error)
    except Exception as error:  # noqa: BLE001  a bug of ours is a reply too
        return encode_failure(_handler_failed(method, error))


async def handle_stream(handler: StreamHandler, method: str, peer: str, body: bytes) -> AsyncGenerator[bytes]:
    """Yield the handler's items. Raises nothing but PeerErrors."""
    try:
        async with closing(handler(peer, body)) as items:
            async for item in items:
                check_size(f"an item of {method}", len(item), MAX_ITEM_BYTES)
                yield item
    except PeerError:
        raise
    except Exception as error:  # noqa: BLE001  a bug of ours is a reply too
        raise _handler_failed(method, error) from None


def decode_reply(data: bytes, peer: str) -> bytes:
    """Return the body, or raise the error that the peer sent."""
    check_size("a reply", len(data), 1 + MAX_CALL_BYTES, peer)
    if data[:1] == _OK:
        return data[1:]
    if data[:1] == _FAILED:
        raise decode_error(data[1:], peer)
    raise BadRecord("a reply without a status", peer=peer)


def encode_reply(body: bytes) -> bytes:
    return _OK + body


def encode_failure(error: PeerError) -> bytes:
    return _FAILED + encode_error(error)


def encode_error(error: PeerError) -> bytes:
    return error.code.encode() + b"\0" + str(error).encode()[: MAX_ERROR_BYTES - 64]


def decode_error(data: bytes, peer: str) -> PeerError:
    code, _, message = data[:MAX_ERROR_BYTES].decode(errors="replace").partition("\0")
    error = _CLASSES.get(code, PeerError)(message, peer=peer)
    if _CODE.fullmatch(code):
        error.code = code
    return error


def unknown_method(method: str, peer: str = "") -> PeerError:
    error = PeerError(f"unknown method {method[:80]!r}", peer=peer)
    error.code = "unknown_method"
    return error


def check_size(what: str, num_bytes: int, limit: int, peer: str = "") -> None:
    if num_bytes > limit:
        raise TooLarge(f"{what} has {num_bytes} bytes, over the limit of {limit}", peer=peer)


def check_item(num_bytes: int, total: int, max_bytes: int, peer: str) -> None:
    """Check the length of an item that follows `total` bytes of a stream from `peer`."""
    if num_bytes == 0:  # endlessly many would stay below every limit
        raise BadRecord("an empty item", peer=peer)
    check_size("an item", num_bytes, MAX_ITEM_BYTES, peer)
    check_size("the stream", total + num_bytes, max_bytes, peer)


def _handler_failed(method: str, error: Exception) -> PeerError:
    """Log a bug, and return an error for the caller with its type only."""
    if isinstance(error, StoreError):  # a full or failing disk is an outage, for which callers must not blame this node
        _log.warning("a request of %s can't be served: %s", method, error)
        return Unreachable(f"the peer can't serve {method} now, since its disk fails")
    _log.error("the handler of %s failed", method, exc_info=error)
    failure = PeerError(f"the peer's handler failed: {type(error).__name__}")
    failure.code = "handler_failed"
    return failure
