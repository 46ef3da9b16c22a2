"""Make manifests small on the line, since every node gets each one and passes it on. Pure.

In: group ids, sealed manifests. Out: short ids, compressed manifests.

Ids are most of a manifest's bytes. Where versions follow each other quickly, manifests list short ids: the first
PREFIX_BYTES, and zeros for the rest, which compression takes out.

Invariant: of groups with one short id a node admits only the first, so a maker that finds two gains nothing.
"""

import zlib

from p2prl import codec
from p2prl.errors import BadRecord, TooLarge
from p2prl.records import Hash, Manifest

PREFIX_BYTES = 8  # two of a million ids collide with a chance of 3e-8
QUICK_S = 3.0  # between two versions
PACKED = zlib.compress(b"")[:1]  # of each compressed manifest
_REST = bytes(32 - PREFIX_BYTES)


def short_id(group_id: Hash) -> Hash:
    return group_id[:PREFIX_BYTES] + _REST


def span_of(group_id: Hash) -> tuple[Hash, Hash]:
    """Return the lowest and the highest id with the same prefix."""
    return short_id(group_id), group_id[:PREFIX_BYTES] + b"\xff" * len(_REST)


def is_short(group_id: Hash) -> bool:
    return group_id.endswith(_REST)


def is_quick(manifest: Manifest | None) -> bool:
    """Whether a version came within QUICK_S of its parent, so that more will come before the next lease for everybody."""
    return manifest is not None and any(map(is_short, manifest.group_ids[:1]))


def packed(sealed: bytes, before: bytes) -> bytes:
    """Return a manifest without what the one `before` it has said already: keys, the names of metrics, most makers."""
    writer = zlib.compressobj(zdict=before)
    return writer.compress(sealed) + writer.flush()


def unpacked(data: bytes, before: bytes = b"") -> bytes:
    """Return a manifest as it was sealed. Releases before 0.2 send it like that."""
    if data[:1] != PACKED:
        return data
    reader = zlib.decompressobj(zdict=before)
    try:
        sealed = reader.decompress(data, codec.limit_of(Manifest) + 1)
    except zlib.error as error:
        raise BadRecord(f"sent a damaged manifest: {error}") from None
    if len(sealed) > codec.limit_of(Manifest):
        raise TooLarge("sent a manifest over the limit")
    return sealed
