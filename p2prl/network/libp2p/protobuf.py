"""Read the few protobuf messages of libp2p's own protocols, for which hivemind has no classes."""

import asyncio
import itertools
from collections.abc import Iterator


async def read_message(reader: asyncio.StreamReader, max_bytes: int) -> bytes:
    """Read a message after its length, a varint of one or two bytes. Raises ValueError and EOFError."""
    head = await reader.readexactly(1)
    head += await reader.readexactly(1) if head[0] & 0x80 else b""
    if (length := _varint(iter(head))) > max_bytes:
        raise ValueError("a message that is too long")
    return await reader.readexactly(length)


def fields(message: bytes) -> dict[int, int | bytes]:
    """Decode a message of numbers and byte strings. Raises ValueError."""
    found: dict[int, int | bytes] = {}
    data = iter(message)
    for first in data:
        number, kind = divmod(_varint(itertools.chain([first], data)), 8)
        if kind not in (0, 2):  # the wire types varint and length-delimited
            raise ValueError("a field of an unknown kind")
        value = _varint(data)
        found[number] = value if kind == 0 else bytes(itertools.islice(data, min(value, len(message))))
    return found


def _varint(data: Iterator[int]) -> int:
    value = 0
    for shift, byte in zip(range(0, 70, 7), data, strict=False):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("a number without an end")
