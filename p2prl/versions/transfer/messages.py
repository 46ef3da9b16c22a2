"""The messages that peers exchange about the pieces of a content: a downloadable file, such as a weight delta.

`have` (a call): HaveRequest -> HaveReply. `weights` (a stream): PieceRequest -> for each requested piece, in any order,
a PieceHead, then `num_bytes` of the piece in items of at most `item_bytes`.
"""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from p2prl.records import Count, Hash, PeerId, Wire

HAVE = "have"
PIECES = "weights"
MAX_PIECES = 2**16  # in one content: 256 GiB
MAX_REQUESTED = 64  # pieces in one stream
MAX_NAMED = 16  # peers in one message
SMALL_BYTES = 128 * 2**10  # a content this small downloads faster than a search for its holders takes
MIN_ITEM_BYTES = 4 * 2**10  # except for the last item of a piece


class HaveRequest(Wire, frozen=True):
    content_hash: Hash


class HaveReply(Wire, frozen=True):
    """The pieces that the peer serves: piece i is bit i % 8 of byte i // 8."""

    bits: Annotated[bytes, Meta(max_length=MAX_PIECES // 8)]


class PieceRequest(Wire, frozen=True):
    """`without` names peers that can't provide these pieces, so that we are not referred to them.

    The downloading peer names itself when no peer has given it a piece for long.
    """

    content_hash: Hash
    indexes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=MAX_REQUESTED)]
    item_bytes: Count
    without: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_NAMED)] = ()


class PieceHead(Wire, frozen=True):
    """`num_bytes` of piece `index` follow. 0 is a refusal: the peers in `ask` have the piece, or will soon."""

    index: Count
    num_bytes: Count
    ask: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_NAMED)] = ()


def to_bits(indexes: Iterable[int], num_pieces: int) -> bytes:
    bits = bytearray(-(-num_pieces // 8))
    for index in indexes:
        bits[index // 8] |= 1 << index % 8
    return bytes(bits)


def from_bits(bits: bytes, num_pieces: int) -> frozenset[int]:
    """Return the indexes of the set bits, without those beyond the last piece."""
    return frozenset(index for index in range(min(num_pieces, 8 * len(bits))) if bits[index // 8] >> index % 8 & 1)
