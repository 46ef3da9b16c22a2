"""Golden bytes: records of older peers must decode, and our own must not change by accident.

tests/vectors/wire.json holds one record of each kind as it was first sent in this wire schema. It is never rewritten
within a schema: a new field comes at the end, with a default, and the old bytes stay; the new ones get an entry of their own,
like "Manifest 2".
"""

import json
from pathlib import Path

import msgspec
import pytest

from p2prl.evaluation.loops.cross_check import Opinion
from p2prl.records import (
    Announcement,
    GroupHeader,
    HelperList,
    HostedRound,
    Lease,
    MemberList,
    PeerInfo,
    Rewards,
    Roster,
    RosterLearner,
    Successor,
    Vote,
    VoteRequest,
)
from p2prl.runtime import codec
from p2prl.versions.chain.credit import Receipt
from p2prl.versions.sync.attestation import ChainCheckpoint
from tests import factories
from tests.architecture.surface import wire_records
from tests.factories import SWARM, identity, version

GOLDEN = json.loads((Path(__file__).parents[1] / "vectors" / "wire.json").read_text())
KINDS = {kind.__name__: kind for kind in wire_records()}
NEWEST = {name.partition(" ")[0]: name for name in sorted(GOLDEN["sealed"], key=lambda name: (len(name), name))}


def signed() -> dict[str, msgspec.Struct]:
    """One of each signed record, by a fixed key, so that the bytes are always the same."""
    me, other = identity(0).peer_id, identity(1).peer_id
    header = GroupHeader(bytes(32), 1234, version(5), 8, 0.75)
    return {
        "Announcement": Announcement(me, (header,)),
        "Card": factories.card(),
        "ChainCheckpoint": ChainCheckpoint(bytes(range(32)), 64, bytes(32)),
        "Group": factories.group(0, 7),
        "HelperList": HelperList(1_800_000_000, (other,), (me,)),
        "HostedRound": HostedRound(bytes(range(32)), replies=((5, 6), ()), num_calls=3, prompt_text="2+2?"),
        "Lease": Lease(3, me, 17, version(5), bytes(range(32)), 900, 160),
        "Manifest": factories.manifest(),
        "MemberList": MemberList(7, bytes(range(16)), bytes(16), (me,), (other,)),
        "Opinion": Opinion(me, other, 3, 0.25, bytes(range(32)), 40, 2),
        "PeerInfo": PeerInfo(
            me, bytes(8), 1, "otter", "full", ("/ip4/10.0.0.1/tcp/1",), version(5), True, 0, "p2prl 0", (2,)
        ),
        "Receipt": Receipt(bytes(range(32)), 96, 400),
        "Rewards": Rewards(bytes(range(32)), (2.5, -1.0), ((2.0, 0.5), (-1.0, None)), ("", "")),
        "Roster": Roster(2, (RosterLearner(other, 1_800_000_000),), bytes(range(32)), 2),
        "Successor": Successor('name = "a"', 'name = "b"', b"roster", (0, 5), {"reward": (None, 0.5)}),
        "Vote": Vote(3, me, other, (me, other)),
        "VoteRequest": VoteRequest(3, me, (me, other), version(5), 160),
    }


@pytest.mark.parametrize("name", sorted(NEWEST))
def test_sealing_gives_the_same_bytes(name: str) -> None:
    assert codec.sign_record(signed()[name], identity(0), SWARM).hex() == GOLDEN["sealed"][NEWEST[name]]


@pytest.mark.parametrize("name", sorted(GOLDEN["sealed"]))
def test_sealed_records_of_older_peers_decode(name: str) -> None:
    kind = name.partition(" ")[0]
    found = codec.verify_record(bytes.fromhex(GOLDEN["sealed"][name]), KINDS[kind], SWARM)
    assert found.record == signed()[kind] and found.signer == identity(0).peer_id


@pytest.mark.parametrize("name", sorted(GOLDEN["plain"]))
def test_plain_records_of_older_peers_decode(name: str) -> None:
    golden = bytes.fromhex(GOLDEN["plain"][name])
    values = msgspec.msgpack.decode(golden)
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(msgspec.msgpack.decode(golden, type=KINDS[name])))
    assert again[: len(values)] == values, "a new field must come at the end"


def test_every_record_on_the_wire_has_golden_bytes() -> None:
    assert set(NEWEST) | set(GOLDEN["plain"]) == set(KINDS)
