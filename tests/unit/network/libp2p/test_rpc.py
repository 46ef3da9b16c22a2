"""Frames of a peer that breaks the rules of streams."""

import asyncio
import struct

import pytest

from p2prl.errors import BadRecord, PeerError, TooLarge
from p2prl.network.libp2p.rpc import END, ERROR, _read_item


@pytest.mark.parametrize(
    ("data", "error", "why"),
    [
        (struct.pack(">I", 0), BadRecord, "empty"),
        (struct.pack(">I", 2**20 + 1), TooLarge, "an item"),
        (struct.pack(">I", 91), TooLarge, "the stream"),
        (struct.pack(">IQQ", END, 2, 10), BadRecord, "does not match"),
        (struct.pack(">II", ERROR, 2**30), TooLarge, "an error"),
    ],
)
async def test_a_false_frame_is_refused_before_it_is_read(data: bytes, error: type[PeerError], why: str) -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    with pytest.raises(error, match=why) as refused:
        await _read_item(reader, "peer", 1, 10, max_bytes=100)
    assert refused.value.peer == "peer"
