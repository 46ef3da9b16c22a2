"""Describe each peer for the page's Peers tab and `p2prl peers`."""

from bisect import bisect
from collections.abc import Iterator, Sequence, Set

import msgspec

from p2prl.node.contributors import Contributor
from p2prl.node.status.credit import Shares
from p2prl.node.status.teamwork import Teamwork
from p2prl.node.stores import Stores
from p2prl.peers.membership import Member
from p2prl.telemetry.status import PeerRow
from p2prl.trust.store import NEW_GROUPS

Heads = Sequence[tuple[float, int]]  # the times at which this node first saw the last steps, and those steps


def peer_rows(stores: Stores, heads: Heads = ()) -> Iterator[PeerRow]:
    """Yield the members of the swarm, then earlier contributors and other peers with faults."""
    members = {member.peer_id: member for member in stores.peers.members()}
    remembered = stores.contributors.remembered
    for peer in (*remembered, *stores.context.log.faults.peers()):
        members.setdefault(peer, Member(peer, since=stores.context.now()))
    shares = Shares(manifest for _, manifest in stores.versions.history())
    team = Teamwork(manifest for _, manifest in stores.versions.history())
    live = stores.peers.live()
    removed = stores.context.members.former() if stores.context.members else {}
    for peer, member in members.items():
        row = _row(stores, member, live, shares, team, heads)
        if peer in remembered and not row.was_heard:
            row = _as_remembered(row, remembered[peer], stores.context.unix())
        if peer in removed:  # Its connection may outlast the removal by some seconds.
            row = msgspec.structs.replace(
                row, is_removed=True, presence="left", path="none", rtt_s=None, tokens_per_s=None, work="", behind=None
            )
        yield row


def _row(stores: Stores, member: Member, live: Set[str], shares: Shares, team: Teamwork, heads: Heads) -> PeerRow:
    context = stores.context
    info = member.info
    peer = member.peer_id
    standing = context.trust.standing(peer)
    traffic = context.transport.with_peer(peer)
    is_online = peer in live
    # In a large swarm a peer is asked for its version seldom, so that is compared with the newest step of that moment.
    num_before = bisect(heads, member.measured_at, key=lambda head: head[0])
    newest_step = heads[num_before - 1][1] if num_before else stores.leadership.newest.step
    num_groups = stores.contributors.groups_of(peer)
    num_counted = stores.contributors.num_groups
    return PeerRow(
        peer_id=peer,
        name=info.name if info else "",
        role=_role(stores, member),
        presence="online" if is_online else _absence(stores, member),
        was_heard=member.heard_at is not None,
        path=_path(stores, peer) if is_online else "none",
        rtt_s=member.rtt_s if is_online else None,
        version=str(info.held) if info else "",
        step=info.held.step if info else 0,
        leader=peer == stores.leadership.leader and stores.leadership.is_leader_online,
        groups=standing.verdicts.admitted,
        refused=standing.verdicts.refused,
        faults=context.log.faults.of(peer),
        trust=round(standing.score, 3),
        quarantined=standing.is_quarantined,
        sent_bytes=traffic.sent_bytes,
        received_bytes=traffic.received_bytes,
        software=info.software if info else "",
        seen_s=context.now() - (member.since if member.heard_at is None else member.heard_at),
        behind=max(0, newest_step - info.held.step) if info and not stores.peers.is_absent(peer) else None,
        share=shares.of(peer),
        our_share=shares.of(context.me),
        accelerator_bytes=info.accelerator_bytes if info else None,
        tokens_per_s=member.tokens_per_s if is_online else None,
        work=team.work_of(peer) if is_online else "",
        run_groups=num_groups,
        run_share=num_groups / num_counted if num_counted else None,
        our_run_share=stores.contributors.groups_of(context.me) / num_counted if num_counted else None,
        checked=probation_of(stores, peer) if info and info.role != "relay" else None,
        is_unneeded=bool(info and info.is_unneeded),
        is_helper=peer in context.helpers.accepted and peer not in context.helpers.barred,
    )


def probation_of(stores: Stores, peer: str) -> tuple[int, int] | None:
    num_checked = stores.context.trust.num_checked(peer)
    return None if num_checked is None else (num_checked, NEW_GROUPS)


def _role(stores: Stores, member: Member) -> str:
    if member.peer_id == stores.leadership.last_leader and stores.peers.is_absent(member.peer_id):
        return "learner"  # its record may say "full", which reads as a worker
    return member.info.role if member.info else ""


def _absence(stores: Stores, member: Member) -> str:
    if member.left_at is not None:
        return "left"
    return "silent" if stores.peers.is_absent(member.peer_id) else "unknown"


def _path(stores: Stores, peer: str) -> str:
    transport = stores.context.transport
    if transport.is_relayed(peer):
        return "relay"
    return "direct" if transport.network(peer) else "none"


def _as_remembered(row: PeerRow, before: Contributor, unix: float) -> PeerRow:
    """Complete the row of a contributor that this node has not heard since its start, or not for an hour."""
    return msgspec.structs.replace(
        row,
        name=before.name,
        role=before.role,
        presence="left" if before.has_left else row.presence,
        was_heard=True,
        seen_s=max(0.0, unix - before.heard_at),
        accelerator_bytes=before.accelerator_bytes,
    )
