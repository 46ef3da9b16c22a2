"""The owner of all state about other nodes: liveness, and `PeerInfo` records from the DHT directory.

It saves their addresses in the database. How far a peer is trusted belongs to `trust/`.
"""

from collections.abc import Iterable, Sequence, Set

from p2prl import __version__
from p2prl.core.context import NodeContext
from p2prl.network.addresses import named_peer, to_publish
from p2prl.peers.membership import Member, Membership, RecordOutcome
from p2prl.records import WIRE_SCHEMAS, Hello, PeerInfo, Version
from p2prl.runtime.accelerator import accelerator_bytes
from p2prl.runtime.database import Database
from p2prl.runtime.identity import friendly_name
from p2prl.runtime.releases import Outdated

MAX_ADDRESSES = 256


def saved_addresses(database: Database, root: bytes) -> list[str]:
    """Return the addresses of peers that earlier runs saved, the newest first. `root` is the id of the first recipe."""
    rows = database.run("SELECT address FROM addresses WHERE swarm IN (?, x'') ORDER BY number DESC", (root,))
    return [address for (address,) in rows]


def save_addresses(database: Database, root: bytes, addresses: Sequence[str]) -> None:
    """Keep these addresses, and the newest earlier ones up to MAX_ADDRESSES in all. Raises StoreError."""
    if not addresses:
        return
    with database.transaction():
        rows = [(address, root) for address in addresses]
        database.run_each("INSERT OR REPLACE INTO addresses (address, swarm) VALUES (?, ?)", rows)
        kept = "SELECT number FROM addresses ORDER BY number DESC LIMIT ?"
        database.run(f"DELETE FROM addresses WHERE number NOT IN ({kept})", (MAX_ADDRESSES,))


class Peers:
    """`boot_id` distinguishes this run of the node from others with the same key."""

    def __init__(self, context: NodeContext, database: Database, boot_id: bytes) -> None:
        self._context = context
        self._database = database
        self.boot_id = boot_id
        votes = context.rosters.may_learn
        network_of = context.transport.network
        self._members = Membership(
            context.me,
            boot_id,
            is_new=lambda peer: context.trust.standing(peer).is_new,
            network_of=network_of,
            votes=votes,
        )
        self.joined = False
        self._num_listed = 0  # members of the swarm, as estimated from the directory
        self._listed: tuple[str, ...] = ()  # those whose records it holds, which outlive them by minutes
        self._num_by_leader = 0  # members as the leader counts them; 0 while we lead
        self._counting_leader = ""
        self.skew_s = 0.0  # this machine's clock minus the swarm's
        self.reachability = "unknown"  # of this node's port from outside: yes or no

    # -- this node in its swarm ---------------------------------------------------------------------------------------

    def set_joined(self, has_joined: bool) -> None:
        """Note whether a peer has answered, or this node is the first of its swarm."""
        self.joined = has_joined

    def clock_compared(self, skew_s: float) -> None:
        self.skew_s = skew_s

    def port_tested(self, was_reached: bool) -> None:
        """Note whether a peer outside this network could connect to this node's port."""
        self.reachability = "yes" if was_reached else "no"

    def address_changed(self) -> None:
        self.reachability = "unknown"

    # -- liveness ---------------------------------------------------------------------------------------------------

    def live(self) -> frozenset[str]:
        """Return the peers that were heard lately and answer calls, and this node."""
        return self._members.live(self._context.now())

    def others(self) -> list[str]:
        """Return the live peers without this node, in a fixed order."""
        return sorted(self.live() - {self._context.me})

    def probable(self) -> frozenset[str]:
        """Return the peers heard in the last minutes. In a large swarm these are many more than `live`."""
        return self._members.probable(self._context.now())

    def resting(self) -> frozenset[str]:
        """Return the peers that the swarm does not need for now. They follow no versions."""
        return self._members.resting()

    def num_members(self) -> int:
        """Return the size of the swarm, this node included: an estimate where it is large."""
        if self._num_by_leader and not self.is_absent(self._counting_leader):
            return self._num_by_leader
        return max(len(self.live()), self._num_listed - sum(map(self.is_absent, self._listed)))

    def leader_counted(self, num_nodes: int, leader: str = "") -> None:
        self._num_by_leader = num_nodes
        self._counting_leader = leader

    def directory_counted(self, num_listed: int, listed: Iterable[str] = ()) -> None:
        self._num_listed = num_listed
        self._listed = tuple(listed)

    def is_absent(self, peer: str) -> bool:
        """Whether the peer said goodbye, or is silent and does not answer calls."""
        return self._members.is_absent(peer, self._context.now())

    def left(self, goodbye: PeerInfo) -> None:
        was_absent = self.is_absent(goodbye.peer_id)
        self._members.left(goodbye.peer_id, goodbye.boot_id, self._context.now())
        if self.is_absent(goodbye.peer_id) and not was_absent:  # the leader's next count takes some seconds
            self._num_by_leader = max(0, self._num_by_leader - 1)

    def generates(self, peer: str, tokens_per_s: int | None) -> None:
        """Note the speed that a peer reports."""
        self._members.generates(peer, tokens_per_s)

    def heard(self, peer: str) -> None:
        self._members.heard(peer, self._context.now())

    def has_slot(self, peer: str) -> bool:
        """Whether the table of peers would take this one now."""
        return self._members.has_slot(peer, self._context.now())

    def answered(self, peer: str, rtt_s: float = -1.0, held: Version | None = None) -> None:
        """Note that a call to `peer` succeeded; `rtt_s` is its round trip, if it was measured; `held` is its version."""
        self._members.measured(peer, rtt_s, self._context.now(), held)

    def speaks(self, peer: str, wire_schemas: tuple[int, ...]) -> None:
        """Note the wire schemas of a peer; one that shares none with this release is not live."""
        self._members.speaks(peer, wire_schemas)

    def outdated(self) -> frozenset[Outdated]:
        return self._members.outdated(self._context.now())

    def unanswered(self, peer: str) -> None:
        self._members.unanswered(peer)

    def to_greet(self, round_number: int) -> tuple[str, ...]:
        return self._members.to_greet(self._context.now(), round_number)

    def expire(self) -> None:
        self._members.expire(self._context.now())

    # -- directory records ------------------------------------------------------------------------------------------

    def record(self, info: PeerInfo, *, is_reply: bool = False) -> RecordOutcome:
        """Take a verified directory record."""
        return self._members.record(info, self._context.now(), is_reply=is_reply)

    def has_record(self, hello: Hello) -> bool:
        """Whether the record of this run of the peer is here, or the table has no slot for the peer."""
        member = self._members.get(hello.peer_id)
        return member is None or (member.info is not None and member.info.boot_id == hello.boot_id)

    def has_newer(self, peer: str, sequence: int) -> bool:
        """Whether the peer's newest record, which has this number, may be newer than the one here."""
        member = self._members.get(peer)
        if member is None or member.info is None:
            return False
        # The numbers of two runs can't be compared. Releases that serve no records state none.
        return sequence > (0 if member.is_run_in_doubt else member.info.sequence)

    def known(self) -> Set[str]:
        """Return the ids of `members`, as a view that changes with them."""
        return self._members.known()

    def name_of(self, peer: str) -> str:
        """Return the name that the peer chose, or else the one that its id gives."""
        member = self._members.get(peer)
        return member.info.name if member is not None and member.info is not None else friendly_name(peer)

    def members(self) -> tuple[Member, ...]:
        return self._members.members()

    def infos(self) -> dict[str, PeerInfo]:
        """Return the newest directory record of each other peer."""
        return self._members.infos()

    @property
    def num_changes(self) -> int:
        """A count of changes to directory records."""
        return self._members.num_changes

    def describe(self, held: Version, sequence: int = 0) -> PeerInfo:
        """Return this node's own directory record; `held` is the version that it serves."""
        context = self._context
        trains = not context.recipe.is_outdated
        return PeerInfo(
            peer_id=context.me,
            boot_id=self.boot_id,
            sequence=sequence,
            name=context.name,
            role=context.config.node.role if context.pause.current is None else "resting",
            addresses=to_publish(context.transport.addresses(), map(context.transport.network, self.others()))[:16],
            held=held,
            can_learn=context.offers_to_learn and context.pause.current is None and trains,
            accelerator_bytes=accelerator_bytes(),
            software=f"p2prl {__version__}",
            wire_schemas=WIRE_SCHEMAS,
            learn_speed=context.measures.learn_speed,
            uplink=context.transport.uplink,
            can_help=context.offers_to_help and context.pause.is_available and trains,
            num_setbacks=context.fitness.num_setbacks,
            planned_speed=context.measures.planned_speed,
            offers_gradients=context.offers_gradients,
            is_unneeded=context.pause.is_resting,
        )

    def hello(self) -> Hello:
        context = self._context
        software = f"p2prl {__version__}"
        return Hello(
            peer_id=context.me,
            boot_id=self.boot_id,
            swarm=context.swarm,
            recipe=context.recipe.name,
            wire_schemas=WIRE_SCHEMAS,
            software=software,
            clock=context.unix(),
            roster=context.rosters.mark,
        )

    def known_addresses(self) -> tuple[str, ...]:
        """Return the addresses at which peers of this swarm answered in this run or an earlier one, the newest first.

        Those of removed members are left out, so that their silence is not reported as a problem.
        """
        saved = saved_addresses(self._database, self._context.recipe.root_id)
        removed = self._context.members.removed if self._context.members else ()
        addresses = dict.fromkeys((*saved, *self._members.good_addresses()))
        return tuple(address for address in addresses if named_peer(address) not in removed)

    def save_addresses(self) -> None:
        """Keep the addresses that the user named, and those at which peers answered. Raises StoreError."""
        context = self._context
        addresses = (*context.config.swarm.join, *self._members.good_addresses())
        save_addresses(self._database, context.recipe.root_id, addresses)
