"""A lease travels by gossip, whose messages are small."""

from p2prl.allocation.delays import NUM_TIERS
from p2prl.network.transport import MAX_TOPIC_BYTES
from p2prl.records import MAX_COMMITTEE, Lease, Version
from p2prl.runtime import codec
from tests.factories import identity


def test_a_lease_of_the_largest_committee_fits_into_a_message():
    leader = identity(1)
    large = 2**40
    lease = Lease(
        term=large,
        leader=leader.peer_id,
        sequence=large,
        head=Version(large, large, bytes(32)),
        manifest_id=bytes(32),
        manifest_bytes=large,
        num_groups=large,
        standby=identity(2).peer_id,
        quota=large,
        new_quota=large,
        num_nodes=large,
        members=(bytes(8),) * (MAX_COMMITTEE - 1),
        signed_at=large,
        rations=(2**31,) * NUM_TIERS,
    )
    assert len(codec.sign_record(lease, leader, bytes(32))) <= min(MAX_TOPIC_BYTES, codec.limit_of(Lease))
