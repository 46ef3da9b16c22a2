"""What two IPFS daemons say to each other on a stream.

The caller sends its proof of a secret and one byte for its purpose. The callee answers with its own proof, or closes the
stream without a word. Only then does either side send anything else, in frames of 4 bytes of length and a body:

    INTRODUCE  the caller sends an `Introduction`, and the callee its own
    QUESTION   the caller sends a request, as in `wire`; the callee sends replies, and an empty frame at their end
    TUNNEL     no frames: the stream now carries a connection of the swarm's p2pd
"""

import asyncio
import enum
import hmac
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from p2prl.errors import BadSignature
from p2prl.network import wire
from p2prl.network.libp2p.ipfs.daemon import IpfsDaemon, Stream
from p2prl.network.meeting import PROOF_BYTES, proof
from p2prl.records import Address, PeerId, Wire
from p2prl.runtime import codec

PROTOCOL = "/meeting/1.0.0"  # every IPFS node that we connect to reads this, so it does not name the program
REPLY_S = 10.0
MAX_ADDRESSES = 8
MAX_INTRODUCTION_BYTES = 8192
_LENGTH_BYTES = 4


class Purpose(enum.IntEnum):
    INTRODUCE = 1
    QUESTION = 2
    TUNNEL = 3


class Introduction(Wire, frozen=True):
    """A member's id in the swarm, and the addresses at which it may be reached. Connecting to it verifies them."""

    peer_id: PeerId
    addresses: Annotated[tuple[Address, ...], Meta(max_length=MAX_ADDRESSES)]
    randomises_ports: bool


async def knock(daemon: IpfsDaemon, peer: str, secret: bytes, purpose: Purpose) -> Stream:
    """Open a stream to a peer that proves the secret. Raises BadSignature, and the daemon's errors."""
    stream = await daemon.open(peer, PROTOCOL)
    try:
        stream.writer.write(proof(secret, daemon.peer_id, peer) + bytes([purpose]))
        async with asyncio.timeout(REPLY_S):
            theirs = await stream.reader.readexactly(PROOF_BYTES)
        if not hmac.compare_digest(theirs, proof(secret, peer, daemon.peer_id)):
            raise BadSignature("it does not know the swarm's secret", peer=peer)
    except BaseException:  # a cancellation too: the stream must not leak
        stream.writer.close()
        raise
    return stream


async def read_knock(stream: Stream, me: str, secrets: Iterable[bytes]) -> tuple[bytes, Purpose]:
    """Return the secret that a caller proves, and its purpose. Raises BadSignature, and ValueError for the purpose."""
    async with asyncio.timeout(REPLY_S):
        data = await stream.reader.readexactly(PROOF_BYTES + 1)
    for secret in secrets:
        if hmac.compare_digest(data[:PROOF_BYTES], proof(secret, stream.peer, me)):
            return secret, Purpose(data[PROOF_BYTES])
    raise BadSignature("it does not know the swarm's secret", peer=stream.peer)


def admit(stream: Stream, me: str, secret: bytes) -> None:
    stream.writer.write(proof(secret, me, stream.peer))


async def exchange(stream: Stream, ours: Introduction, *, is_caller: bool) -> Introduction:
    """The callee answers last, since the caller closes the stream when it has the answer, and unread data is then lost."""
    if is_caller:
        write_frame(stream, codec.encode(ours))
    async with asyncio.timeout(REPLY_S):
        theirs = codec.decode(await read_frame(stream, MAX_INTRODUCTION_BYTES), Introduction)
    if not is_caller:
        write_frame(stream, codec.encode(ours))
    return theirs


def write_frame(stream: Stream, body: bytes) -> None:
    stream.writer.write(len(body).to_bytes(_LENGTH_BYTES) + body)


async def read_frame(stream: Stream, max_bytes: int) -> bytes:
    length = int.from_bytes(await stream.reader.readexactly(_LENGTH_BYTES))
    wire.check_size("a frame", length, max_bytes, stream.peer)
    return await stream.reader.readexactly(length)


async def until_closed(stream: Stream) -> None:
    """Wait until the caller closes the stream: p2pd may drop the end of one that the callee closes first."""
    async with asyncio.timeout(REPLY_S):
        await stream.reader.read(1)
