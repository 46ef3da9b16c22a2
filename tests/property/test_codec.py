"""Records survive encoding and decoding; any other bytes are refused with a PeerError."""

import hypothesis
import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2prl import records
from p2prl.environments.display import ScoredTrajectory
from p2prl.errors import BadRecord, BadSignature, PeerError, UnknownKind, WrongSwarm
from p2prl.network.faults import ORDINARY
from p2prl.runtime import codec
from tests import factories
from tests.strategies import WIRE_RECORDS, wire

SWARM = factories.SWARM
QUICK = settings(max_examples=30, deadline=None, suppress_health_check=[HealthCheck.too_slow])
ANY_KIND = pytest.mark.parametrize("kind", WIRE_RECORDS, ids=lambda kind: kind.__name__)


def test_every_wire_record_has_a_strategy() -> None:
    """Including records that a single room defines for itself."""
    import p2prl.node.node  # noqa: F401  imports every room that defines records

    def below(kind: type) -> set[type]:
        return {one for child in kind.__subclasses__() for one in (child, *below(child))}

    ours = {kind for kind in below(records.Wire) if kind.__module__.startswith("p2prl.")}
    assert ours - {ScoredTrajectory} == set(WIRE_RECORDS)  # that one is never sent to a peer


@pytest.mark.slow
@ANY_KIND
@QUICK
@given(data=st.data())
def test_a_record_is_read_by_releases_with_the_same_fewer_and_more_fields(kind, data) -> None:
    record = data.draw(wire(kind))
    assert codec.decode(codec.encode(record), kind, limit=2**20) == record
    assert codec.decode(codec.encode(grown(record)), kind, limit=2**20) == record
    newer = msgspec.defstruct(kind.__name__, [("added", int, 7)], bases=(kind,), frozen=True, array_like=True)
    found = codec.decode(codec.encode(record), newer, limit=2**20)
    assert found == newer(*msgspec.structs.astuple(record))


def grown(value: object) -> object:
    """Records as a release would send them that knows one more field at the end of each."""
    if isinstance(value, records.Wire):
        return [*map(grown, msgspec.structs.astuple(value)), {"a later field": 1}]
    return [grown(item) for item in value] if isinstance(value, tuple) else value


@QUICK
@given(wire(records.Group))
def test_a_sealed_record_survives_the_trip_with_its_signer(group: records.Group) -> None:
    data = codec.sign_record(group, factories.identity(1), SWARM)
    signed = codec.verify_record(data, records.Group, SWARM)
    assert (signed.record, signed.signer, signed.id) == (group, factories.identity(1).peer_id, codec.signed_id(data))


@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=300), st.sampled_from(WIRE_RECORDS))
def test_any_bytes_are_refused_or_decoded(data: bytes, kind: type) -> None:
    try:
        assert isinstance(codec.decode(data, kind), kind)
    except PeerError:
        hypothesis.event("refused")
    with pytest.raises(PeerError):
        codec.verify_record(data, kind, SWARM)


json_like = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=50) | st.binary(),
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(max_size=5), inner, max_size=5),
    max_leaves=30,
)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(json_like, st.sampled_from(WIRE_RECORDS))
def test_any_message_is_refused_or_decoded(tree: object, kind: type) -> None:
    data = msgspec.msgpack.encode(tree)
    try:
        assert isinstance(codec.decode(data, kind), kind)
    except PeerError:
        hypothesis.event("refused")


def test_deep_nesting_is_refused() -> None:
    with pytest.raises(BadRecord):
        codec.decode(b"\x91" * 60_000, records.Verdict, limit=2**20)


@QUICK
@given(st.data())
def test_one_changed_byte_is_refused(data: st.DataObject) -> None:
    sent = bytearray(codec.sign_record(factories.group(), factories.identity(0), SWARM))
    position = data.draw(st.integers(0, len(sent) - 1))
    sent[position] ^= data.draw(st.integers(1, 255))
    with pytest.raises(PeerError):
        codec.verify_record(bytes(sent), records.Group, SWARM)


def test_a_kind_that_only_a_newer_release_knows_is_skipped() -> None:
    data = codec.sign_record(type("Later", (records.Verdict,), {})(bytes(32), True, ""), factories.identity(0), SWARM)
    with pytest.raises(UnknownKind) as skipped:
        codec.verify_record(data, records.Lease, SWARM)
    assert skipped.value.code in ORDINARY


def test_a_record_of_another_swarm_kind_or_owner_is_refused() -> None:
    data = codec.sign_record(factories.group(worker=1), factories.identity(0), SWARM)
    with pytest.raises(WrongSwarm):
        codec.verify_record(data, records.Group, bytes(32))
    with pytest.raises(BadRecord):
        codec.verify_record(data, records.Manifest, SWARM)
    with pytest.raises(BadSignature):
        codec.verify_record(data, records.Group, SWARM, owner=lambda group: group.worker)
