"""The size of the pieces in which a content is hashed and sent. Pure.

A peer passes on only whole, verified pieces, and a shared step waits until its members have the newest delta. So swarms
that plan such steps cut their deltas into small pieces. All other contents have pieces of PIECE_BYTES.
The number of pieces tells which kind a content has.
"""

from p2prl.records import PIECE_BYTES, Content

MAX_HALVINGS = 4  # down to 256 KiB, since each piece costs a request
MAX_SMALL_PIECES = 64  # since a manifest lists their hashes


def piece_size(content_bytes: int, *, small: bool) -> int:
    """Return the length of all pieces but the last."""
    size = PIECE_BYTES >> MAX_HALVINGS if small else PIECE_BYTES
    while size < PIECE_BYTES and size * MAX_SMALL_PIECES < content_bytes:
        size *= 2
    return size


def listed_piece_size(content_bytes: int, num_pieces: int) -> int:
    """Return the piece size of a content that lists so many pieces."""
    return piece_size(content_bytes, small=(num_pieces - 1) * PIECE_BYTES >= content_bytes)


def piece_size_of(content: Content) -> int:
    return listed_piece_size(content.content_bytes, len(content.pieces))


def piece_bytes(content: Content, index: int) -> int:
    """Return the length of one piece."""
    size = piece_size_of(content)
    return max(0, min(size, content.content_bytes - index * size))
