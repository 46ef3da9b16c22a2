"""Encode and decode records: signed envelopes, size limits, content hashes.

Invariants: whatever the bytes, `decode` and `verify_record` return a valid record or raise a `PeerError`. Sizes are checked
before decoding. A signature covers the record's kind, the swarm and the payload, so that no record can pass for another
kind or be carried into another swarm. It is made in the same way in every release, so that releases trust each other.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec
from blake3 import blake3

from p2prl import records
from p2prl.errors import BadRecord, BadSignature, TooLarge, UnknownKind, WrongSwarm
from p2prl.runtime.identity import Identity, verify

ZERO_HASH = bytes(32)
SIGNATURE_CONTEXT = b"/4\0"  # never changes: with another one, no other release could verify our records
MAX_BYTES: dict[type, int] = {  # of a record, signed or plain
    records.Announcement: 1024,
    records.Lease: 1024,
    records.VoteRequest: 2048,
    records.Vote: 1024,
    records.VoteReply: 4096,
    records.PeerInfo: 4096,
    records.Hello: 1024,
    records.Verdict: 1024,
    records.Roster: 8192,
    records.Rewards: 2**19,
    records.Successor: 2**19,
    records.Manifest: 1 * 2**20,
    records.HostedRound: 8 * 2**20,
    records.Group: records.MAX_GROUP_BYTES,
}
DEFAULT_MAX_BYTES = 64 * 2**10
_encoder = msgspec.msgpack.Encoder()


class Envelope(records.Wire, frozen=True):
    """A signed record on the wire. `kind` is the record's class name."""

    kind: records.Name
    swarm: records.Hash
    signer: records.PeerId
    payload: bytes
    signature: bytes


class SignedRecord[T](msgspec.Struct, frozen=True):
    """A record whose signature was verified. `id` is the blake3 of its payload."""

    record: T
    signer: str
    id: bytes


def content_hash(data: bytes | memoryview) -> bytes:
    return blake3(data).digest()


def encode(record: object) -> bytes:
    return _encoder.encode(record)


def limit_of(kind: type) -> int:
    return MAX_BYTES.get(kind, DEFAULT_MAX_BYTES)


def decode[T](data: bytes, kind: type[T], *, limit: int | None = None) -> T:
    """Return the record. Raises BadRecord, or TooLarge over `limit` bytes (by default the kind's own limit)."""
    limit = limit_of(kind) if limit is None else limit
    if len(data) > limit:
        raise TooLarge(f"a {kind.__name__} of {len(data)} bytes is over the limit of {limit}")
    try:
        return _decoder(kind).decode(data)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise BadRecord(f"not a {kind.__name__}: {str(error)[:200]}") from None


@lru_cache
def _decoder(kind: type) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind)


def sign_record(record: records.Wire, key: Identity, swarm: bytes) -> bytes:
    """Return the record in a signed envelope, ready for the wire."""
    payload = encode(record)
    kind = type(record).__name__
    signature = key.sign(_signed_bytes(kind, swarm, payload))
    return encode(Envelope(kind=kind, swarm=swarm, signer=key.peer_id, payload=payload, signature=signature))


def signed_id(data: bytes) -> bytes:
    """Return the id of a record that this node signed itself."""
    return content_hash(decode(data, Envelope, limit=2**26).payload)  # above the limit of every kind


def signer_of(data: bytes) -> str:
    """Return who signed a record that was verified before."""
    return decode(data, Envelope, limit=2**26).signer


def verify_record[T](
    data: bytes, kind: type[T], swarm: bytes, *, owner: Callable[[T], str] | None = None
) -> SignedRecord[T]:
    """Verify, then decode. `owner` returns the peer that the record names, which must be the signer.

    Raises TooLarge, BadRecord, WrongSwarm or BadSignature, and UnknownKind for a record that a newer release added. The
    error names the signer where the signature proves it.
    """
    envelope = decode(data, Envelope, limit=limit_of(kind))
    if envelope.kind != kind.__name__:
        if envelope.kind not in vars(records):
            raise UnknownKind(f"this release knows no record {envelope.kind[:40]!r}")
        raise BadRecord(f"expected a {kind.__name__}, got a record that calls itself {envelope.kind[:40]!r}")
    if envelope.swarm != swarm:
        raise WrongSwarm(f"a {kind.__name__} of swarm {envelope.swarm.hex()[:8]}, this is {swarm.hex()[:8]}")
    if not verify(envelope.signer, envelope.signature, _signed_bytes(envelope.kind, swarm, envelope.payload)):
        raise BadSignature(f"the {kind.__name__} is not signed by {envelope.signer}")
    try:
        record = decode(envelope.payload, kind)
    except BadRecord as error:
        error.peer = envelope.signer
        raise
    if owner is not None and owner(record) != envelope.signer:
        raise BadSignature(f"the {kind.__name__} names another peer than its signer", peer=envelope.signer)
    return SignedRecord(record, envelope.signer, content_hash(envelope.payload))


def _signed_bytes(kind: str, swarm: bytes, payload: bytes) -> bytes:
    return b"p2prl/" + kind.encode() + SIGNATURE_CONTEXT + swarm + payload
