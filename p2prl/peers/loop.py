"""Discover peers and track their liveness: dial, renew the DHT record, greet and ping, compare clocks and rosters.

The roster is the founder's signed list of learners; `rosters.mark` is its number and hash. A lineage is the swarms of one
run, each the successor of another under a changed recipe.

A peer is greeted once with a `Hello` handshake, and pinged after that. Voters, the nodes that may be elected leader, call
all other voters; the rest call a few neighbours.

Dead bootstraps are never fatal: the node redials them for ever, together with the peers of its last runs and those on
its swarm's card. It also keeps searching while it has some peers, since these may be on its side of a partition.

`on_fatal` ends the node in its first minute: for an identity that also runs elsewhere, or a clock that three
peers contradict and that never was right. It also ends a node that was never admitted, when a bootstrap refuses it.
An incoming call never changes the problems that the status shows.
"""

import asyncio
import random
from collections.abc import Callable, Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.members import Members
from p2prl.errors import (
    BadRecord,
    ConfigError,
    NotMember,
    P2prlError,
    PeerError,
    PreflightFailed,
    StoreError,
    Unreachable,
)
from p2prl.network.addresses import named_peer
from p2prl.network.transport import JoinReport, Transport
from p2prl.peers import neighbours, skew
from p2prl.peers.cards import swarm_card
from p2prl.peers.helper_exchange import HelperExchange
from p2prl.peers.invites import is_guest
from p2prl.peers.meeting import known_secret
from p2prl.peers.meeting_loop import MeetingLoop
from p2prl.peers.record_exchange import RecordExchange
from p2prl.peers.roster_exchange import RosterExchange
from p2prl.peers.store import Peers
from p2prl.records import MAX_HELPER_LISTS, WIRE_SCHEMAS, Count, Hello, ListMark, Version, Wire
from p2prl.runtime import codec
from p2prl.runtime.releases import NOTICES


class BootstrapReply(msgspec.Struct, frozen=True):
    """The swarm and recipe that answered at an address; `swarm` is None without a reply."""

    address: str
    swarm: bytes | None = None
    recipe: str = ""


def wrong_network(replies: Iterable[BootstrapReply], bootstraps: Iterable[str], own: bytes, recipe: str) -> str:
    """Return a message if all `bootstraps` answered and nobody is in this swarm, so an unreachable one never stops a node.

    `bootstraps` are the user's; `replies` may also come from addresses of earlier runs.
    """
    answered = {reply.address: reply for reply in replies}
    named = [answered.get(address, BootstrapReply(address)) for address in dict.fromkeys(bootstraps)]
    if not named or any(reply.swarm is None for reply in named):
        return ""
    if any(reply.swarm == own for reply in answered.values()):
        return ""
    first = named[0]
    assert first.swarm is not None
    subject = "the bootstrap is" if len(named) == 1 else f"all {len(named)} bootstraps are"
    return (
        f"wrong network: {subject} in another swarm. {first.address} runs recipe {first.recipe[:64]!r} "
        f"({first.swarm.hex()[:8]}), this node {recipe!r} ({own.hex()[:8]}). "
        "Check the address, or run that swarm's recipe: an invite has both"
    )


ROUND_S = 2.0
MIN_PAUSE_S = 0.25
REDIAL_S = 5.0
REMEASURE_EVERY = 2  # rounds, while this node's clock seems wrong
SEARCH_S = 15.0  # between two searches for a part of the swarm that this node has lost
NUM_SEARCHED = 4  # remembered addresses in each, beside the bootstraps
LIST_EVERY = 5  # rounds between two listings of the connections, which grow with the swarm
HELLO = "p2prl/hello"
NO_SWARM = bytes(32)  # in the hello of `p2prl relay`
PING = "ping"  # a tenth of a hello's bytes
CHECK = "check that a node runs there, that the address is right, and that no firewall blocks it"
NEVER_ADMITTED = "the swarm refuses this node. Ask a member for the current invite, and start with: p2prl run 'INVITE'"
NEWCOMER_S = 60.0  # a wrong clock stops a node only this soon after its start
MAX_GREETED = 64
MAX_NEW_GREETED = 32  # in one round
MAX_CONSIDERED = 128  # unknown peers, of which those of a round are chosen
MAX_SORTED = 1024  # unknown peers; their order only makes simulations repeatable
MANY_PEERS = 64
FEW_GREETED = 2  # new non-voters that a voter greets in a round once it knows MANY_PEERS
MAX_OTHER_SWARMS = 1024
NUM_NOTIFIED = 6  # peers that a node tells of a new roster


class Pong(Wire, frozen=True):
    """Answers `ping`, for a peer that had a `Hello`. `sequence` is that of the newest `PeerInfo`."""

    clock: float
    roster: Annotated[bytes, Meta(max_length=40)] = b""
    held: Version | None = None  # the peer's newest model version
    sequence: Count = 0
    twins: Annotated[bytes, Meta(max_length=32)] = b""  # identifies conflicting rosters with the same number
    tokens_per_s: Count | None = None  # generated in the last minute; only for display
    helpers: Count = 0  # the number of its newest list of helpers
    helper_lists: Annotated[tuple[ListMark, ...], Meta(max_length=MAX_HELPER_LISTS)] = ()  # all that are in force


async def greet_as_visitor(transport: Transport, peer: str, swarm: bytes, now: float) -> Hello:
    """Return a peer's hello, for a caller with a throwaway key that runs no node. Raises PeerError."""
    hello = Hello(
        peer_id=transport.peer_id,
        boot_id=bytes(8),
        swarm=swarm,
        recipe="",
        wire_schemas=WIRE_SCHEMAS,
        software="",
        clock=now,
    )
    return codec.decode(await transport.call(peer, HELLO, codec.encode(hello), timeout_s=3.0), Hello)


class PeersLoop:
    def __init__(
        self, context: NodeContext, peers: Peers, records: RecordExchange, on_fatal: Callable[[P2prlError], None]
    ) -> None:
        self._context = context
        self._peers = peers
        self._records = records
        self._on_fatal = on_fatal
        self._round = 0
        self._started_at = context.now()
        self._offsets: dict[str, float] = {}  # of our clock to the clocks of peers that answered lately
        self._clock_was_right = False
        self._in_other_swarms: set[str] = set()  # connected peers of other swarms
        self._relays: set[str] = set()  # of the dialled peers, those that are in no swarm
        self.meeting = MeetingLoop(context, peers)
        self.reports: list[JoinReport] = []
        self._rosters = RosterExchange(context)
        self._helpers = HelperExchange(context)
        self._random = random.Random(context.me)
        self._announced_roster = context.rosters.mark
        self._roster_to_announce = b""  # number and hash of a new roster, sent with this round's pings
        self._greeted: dict[str, bool] = {}  # peers that had our hello -> whether their release supports pings
        context.transport.serve(HELLO, self.on_hello)
        context.transport.serve(PING, self._on_ping)

    async def run(self) -> None:
        context = self._context
        next_dial = 0.0
        connected = frozenset[str]()
        while True:
            now = context.now()
            await self._records.refresh()
            if not self._has_neighbours() or self._round % LIST_EVERY == 0:
                connected = await context.transport.peers()
            if now >= next_dial and not connected - self._relays:
                await self.dial()
                next_dial = context.now() + REDIAL_S
                connected = await context.transport.peers()
            await self._greet_all(connected - self._in_other_swarms - {context.me})
            if len(self._peers.live()) > 1:
                self._set_joined()
            self._peers.expire()
            # Timeouts count towards the round. Otherwise one silent peer would make the others drop out of the live set.
            await asyncio.sleep(max(ROUND_S - (context.now() - now), MIN_PAUSE_S))

    async def search(self) -> None:
        """Dial bootstraps and remembered peers that are not connected, so that the parts of a split swarm meet again.

        In a swarm with a founder it is enough that learners look for each other, and other nodes for any learner.
        """
        context = self._context
        while True:
            await asyncio.sleep(SEARCH_S)
            learners = set(context.rosters.learners())
            is_voter = context.rosters.may_learn(context.me)
            if not is_voter and not learners.isdisjoint(self._peers.live()):
                continue
            if not (connected := await context.transport.peers()):
                continue  # `run` dials all addresses
            skipped = {*connected, *self._in_other_swarms, context.me}
            named = dict.fromkeys((*context.config.swarm.join, *self._card_addresses()))
            bootstraps = [address for address in named if named_peer(address) not in skipped]
            remembered = [
                address
                for address in self._peers.known_addresses()
                if named_peer(address) not in skipped and address not in bootstraps
                if not (is_voter and learners) or named_peer(address) in learners
            ]
            if lost := bootstraps + self._random.sample(remembered, min(NUM_SEARCHED, len(remembered))):
                await context.transport.join(lost)

    def _has_neighbours(self) -> bool:
        """Whether this node needs no further peers. A voter must meet every other voter."""
        context = self._context
        num_wanted = neighbours.num_wanted(context.pause.is_resting)
        return not context.rosters.may_learn(context.me) and len(self._greeted) >= num_wanted

    async def dial(self) -> None:
        """Try every known address; `reports` say what became of each."""
        self._save_addresses()  # also when this start is cut short
        context = self._context
        known = (*context.config.swarm.join, *self._card_addresses(), *self._peers.known_addresses())
        mine = set(context.transport.addresses())
        addresses = [address for address in dict.fromkeys(known) if address not in mine]
        self.reports = await context.transport.join(addresses) if addresses else []
        failed = [report for report in self.reports if not report.peer]
        is_first = not failed and not is_guest(context.home, (context.recipe.root_id, *context.lineage.links))
        if is_first or any(report.peer not in ("", *self._relays) for report in self.reports):
            self._set_joined()
        elif not self._peers.others():  # one may have come through the IPFS network meanwhile
            self._peers.set_joined(False)
            self._report_no_peers(failed)

    def _card_addresses(self) -> list[str]:
        listed = swarm_card(self._context.home, self._context.recipe, self._context.unix())
        addresses = listed.card.addresses if listed else ()
        return [address for address in addresses if named_peer(address) != self._context.me]

    def _report_no_peers(self, failed: list[JoinReport]) -> None:
        context = self._context
        text = "no member of the swarm answers"
        fix = f"p2prl keeps trying; {CHECK}"
        if failed:
            others = f", nor at {len(failed) - 1} more addresses" if len(failed) > 1 else ""
            text = f"no peer answers at {failed[0].address} ({failed[0].error}){others}"
        have_left = {member.peer_id for member in self._peers.members() if member.left_at is not None}
        if failed and all(named_peer(report.address) in have_left for report in failed):
            text = "the other members have stopped their nodes"
            fix = "this node goes on by itself when one of them starts again"
        elif self.meeting.meeting is not None:
            if not self.meeting.failure:
                return  # the first search is under way
            text = "this node reaches no member of its swarm, at a known address or through the IPFS network"
            fix = "p2prl keeps trying; check that another member's node runs, and uses IPFS"
            if not context.rosters.is_used:  # each invite with a secret leads only to those who have that secret
                fix += ", and that one of you joined with an invite that the other made with --ipfs"
        elif self.meeting.state == "undecided" and known_secret(context.home, context.recipe):
            fix += f". If the others meet through the IPFS network: {context.home.command} invite --ipfs"
        context.log.notice("no_peers", text, fix)

    def _set_joined(self) -> None:
        self._peers.set_joined(True)
        self._context.log.clear("no_peers")

    async def check_network(self) -> None:
        """After the first `dial`: raises PreflightFailed when every bootstrap answered, and none of this swarm."""
        hellos = await asyncio.gather(*(self._greet(report.peer) for report in self.reports if report.peer))
        heard = iter(hellos)
        replies = []
        for report in self.reports:
            hello = next(heard) if report.peer else None
            replies.append(
                BootstrapReply(report.address, hello.swarm, hello.recipe)
                if hello and hello.swarm != NO_SWARM
                else BootstrapReply(report.address)
            )
        context = self._context
        if any(reply.swarm and context.lineage.includes(reply.swarm) for reply in replies):
            return
        text = wrong_network(replies, context.config.swarm.join, context.swarm, context.recipe.name)
        if text:
            raise PreflightFailed(text)

    async def on_hello(self, peer: str, body: bytes) -> bytes:
        hello = codec.decode(body, Hello)
        if hello.peer_id != peer:
            raise BadRecord("the hello names another peer", peer=peer)
        if hello.swarm == self._context.swarm:
            self._in_other_swarms.discard(peer)  # it has followed us into a successor
            self._peers.heard(peer)
            if not self._peers.has_record(hello):
                self._greeted.pop(peer, None)  # it has started again: greet it anew
        return codec.encode(self._peers.hello())

    async def _on_ping(self, peer: str, body: bytes) -> bytes:
        self._peers.heard(peer)
        if body:
            await self._rosters.compare(peer, body)
        context = self._context
        pong = Pong(
            clock=context.unix(),
            roster=context.rosters.mark,
            held=self._records.held(),
            sequence=self._records.sequence,
            twins=context.rosters.twins_mark,
            tokens_per_s=context.measures.rollout_speed,
            helpers=context.helpers.number,
            helper_lists=context.helpers.marks,
        )
        return codec.encode(pong)

    async def visit(self, peers: Iterable[str]) -> None:
        """Call each of these peers once, so that it is live and its record is current."""
        others = dict.fromkeys(peer for peer in peers if peer != self._context.me)
        await asyncio.gather(*((self._ping if self._greeted.get(peer) else self._greet)(peer) for peer in others))

    async def _greet_all(self, connected: frozenset[str]) -> None:
        await self.visit(self._to_greet(connected))
        self._check_clock()
        self._check_releases()
        if self._context.members:
            self._check_membership(self._context.members)
        self._rosters.refresh()
        self._context.helpers.reload()
        self._save_addresses()

    def _check_membership(self, members: Members) -> None:
        """Take a list that the owner has signed here, and say so if this node is shut out."""
        context = self._context
        try:
            members.refresh()
            if members.reconcile(context.identity, context.unix()):
                context.log.notice(
                    "members_merged",
                    "this home lacked a change of members, as a backup does. All removals hold, and the invite is new",
                    f"send the new invite to any friend whom `{context.home.command} swarm roster` does not list",
                )
            members.remember({peer: info.name for peer, info in self._peers.infos().items()})
        except StoreError as error:
            context.log.debug("members not saved", why=str(error)[:200])
        is_replaced = members.owner != context.me and any(
            number > members.ticket.number for number in members.refusals.values()
        )
        named = {named_peer(address) for address in context.config.swarm.join}
        refusals = [number for peer, number in members.refusals.items() if peer in named]
        is_uninvited = bool(refusals) and not members.has_had_members
        # A peer with an older secret than ours may only have missed a removal.
        is_final = members.owner == context.me or any(number >= members.ticket.number for number in refusals)
        if is_uninvited and is_final and members.ticket.secret and not members.proven:
            self._on_fatal(ConfigError(NEVER_ADMITTED))
        # Anybody can claim a newer secret, so that is not believed in the owner's presence.
        if (is_replaced or is_uninvited) and members.owner not in self._peers.others():
            text = "a peer refuses this node, which was removed or lacks the swarm's current invite"
            context.log.notice(NotMember.code, text, "ask a member for the invite, and start with: p2prl run 'INVITE'")
        else:
            context.log.clear(NotMember.code)

    def _to_greet(self, connected: frozenset[str]) -> tuple[str, ...]:
        """Begin a round, and return the peers to call in it."""
        context = self._context
        known = frozenset(self._peers.known())
        self._greeted = {peer: pings for peer, pings in self._greeted.items() if peer in known}
        live = self._peers.live()
        self._offsets = {peer: offset_s for peer, offset_s in self._offsets.items() if peer in live}
        if context.rosters.may_learn(context.me):
            # Voters answer in each round, others rarely.
            newest = list(self._offsets.items())[-neighbours.NUM_NEIGHBOURS :]
            self._offsets = {peer: each for peer, each in newest if not context.rosters.may_learn(peer)}
            greeted = self._voters_to_greet(connected - known)
        else:
            others = connected | known - live
            learners = frozenset(context.rosters.learners())
            num_wanted = neighbours.num_wanted(context.pause.is_resting)
            greeted = neighbours.to_call(self._greeted, live, others, self._round, self._random, learners, num_wanted)
        if "clock_skew" in context.log.notices and self._round % REMEASURE_EVERY == 0:
            # The wrong clock may be a peer's, which is right or gone by now, and which no round calls.
            greeted = (*greeted, *[*self._offsets, *self._peers.others()][:1])
        if self._announces_roster():
            others = self._peers.others()
            greeted = (*greeted, *self._random.sample(others, min(NUM_NOTIFIED, len(others))))
        self._round += 1
        return greeted

    def _save_addresses(self) -> None:
        try:
            self._peers.save_addresses()
        except StoreError as error:  # a full disk must not end the loop that keeps us findable
            self._context.log.debug("addresses not saved", why=str(error)[:200])

    def _voters_to_greet(self, unknown: frozenset[str]) -> tuple[str, ...]:
        """Return the peers to call by a node that votes. `unknown` are connected and not in the table yet."""
        candidates = sorted(unknown) if len(unknown) <= MAX_SORTED else list(unknown)
        if len(candidates) > MAX_CONSIDERED:
            candidates = self._random.sample(candidates, MAX_CONSIDERED)
        new = [peer for peer in candidates if self._peers.has_slot(peer)]
        start = self._round * MAX_NEW_GREETED % max(1, len(new))
        new = [*new[start:], *new[:start]][:MAX_NEW_GREETED]  # a crowd that answers nothing must not hide the others
        if self._context.rosters.founder and len(self._greeted) >= MANY_PEERS:
            new = [
                *filter(unknown.__contains__, self._context.rosters.learners()),
                *self._random.sample(new, min(FEW_GREETED, len(new))),
            ]
        return (*new, *self._peers.to_greet(self._round))[:MAX_GREETED]

    def _announces_roster(self) -> bool:
        """Whether this node has a new roster, of which a few peers are told in this round."""
        before = self._announced_roster
        self._announced_roster = self._context.rosters.mark
        self._roster_to_announce = self._announced_roster if before != self._announced_roster else b""
        return bool(self._roster_to_announce)

    async def _greet(self, peer: str) -> Hello | None:
        """Return what `peer` answers to our hello, also when it is of another swarm."""
        context = self._context
        started = context.now()
        sent_at = context.unix()
        try:
            body = await context.transport.call(peer, HELLO, codec.encode(self._peers.hello()), timeout_s=3.0)
            hello = codec.decode(body, Hello)
            if hello.peer_id != peer:
                raise BadRecord("the hello names another peer", peer=peer)
            if hello.swarm == context.swarm and context.members and peer not in context.members.proven:
                raise NotMember("it has not proved the secret", peer=peer)  # the gate took it for a relay
            self._note_hello(peer, hello, context.now() - started)
            if hello.swarm == context.swarm:
                await self._compare(peer, sent_at, Pong(hello.clock, hello.roster))
                self._greeted.setdefault(peer, True)
                if not self._peers.has_record(hello):
                    await self._records.ask(peer)
        except PeerError as error:
            self._failed(peer, error)
            return None
        return hello

    async def _ping(self, peer: str) -> None:
        """Ask a peer that had our hello whether it is there."""
        started = self._context.now()
        sent_at = self._context.unix()
        try:
            pong = codec.decode(
                await self._context.transport.call(peer, PING, self._roster_to_announce, timeout_s=3.0), Pong
            )
            self._peers.answered(peer, self._context.now() - started, pong.held)
            self._peers.generates(peer, pong.tokens_per_s)
            await self._compare(peer, sent_at, pong)
            if self._peers.has_newer(peer, pong.sequence):
                await self._records.ask(peer)
        except PeerError as error:
            if error.code == "unknown_method":
                self._greeted[peer] = False
                await self._greet(peer)
            else:
                self._failed(peer, error)

    async def _compare(self, peer: str, sent_at: float, pong: Pong) -> None:
        """Compare clocks, rosters and lists of helpers. Raises PeerError."""
        received_at = self._context.unix()
        offset_s = skew.offset(sent_at, received_at, pong.clock)
        if offset_s is None:
            raise BadRecord(f"{pong.clock} is not a valid time", peer=peer)
        if 0 <= received_at - sent_at <= skew.MAX_SKEW_S:  # otherwise the machine slept, or its clock was set
            self._offsets.pop(peer, None)  # the newest comes last
            self._offsets[peer] = offset_s
        await self._rosters.compare(peer, pong.roster, pong.twins)
        await self._helpers.compare(peer, pong.helpers, pong.helper_lists)

    def _failed(self, peer: str, error: PeerError) -> None:
        self._greeted.pop(peer, None)  # the next run of it may be another release
        if isinstance(error, Unreachable):
            self._peers.unanswered(peer)
        self._context.log.blame(error, peer)

    def _note_hello(self, peer: str, hello: Hello, rtt_s: float) -> None:
        if hello.swarm == self._context.swarm:
            self._peers.answered(peer, rtt_s)
            self._peers.speaks(peer, hello.wire_schemas)
            return
        was_dialled = any(report.peer == peer for report in self.reports)  # a peer that dialled us is no fault of ours
        if hello.swarm == NO_SWARM:  # it is greeted again, which keeps it passing on this swarm's gossip
            self._relays |= {peer} if was_dialled else set()
            return
        if len(self._in_other_swarms) >= MAX_OTHER_SWARMS:
            self._in_other_swarms.clear()
        self._in_other_swarms.add(peer)
        if was_dialled and not self._context.lineage.includes(hello.swarm):
            text = f"{peer} is in another swarm ({hello.swarm.hex()[:8]})"
            self._context.log.notice("wrong_network", text, "check the invite or the bootstrap address")

    def _check_clock(self) -> None:
        """End a node that starts with a wrong clock; a running one shows a notice and counts as degraded."""
        clock = skew.assess(self._offsets)
        self._peers.clock_compared(clock.offset_s)
        if clock.kind is skew.SkewKind.FINE:
            if self._offsets:
                self._clock_was_right = True
                self._context.log.clear("clock_skew")
            return
        is_off = clock.kind is skew.SkewKind.OFF
        if is_off and not self._clock_was_right and self._context.now() - self._started_at < NEWCOMER_S:
            text = f"{clock.message}. {skew.FIX[0].upper()}{skew.FIX[1:]}, then start again"
            self._on_fatal(PreflightFailed(text))
        self._context.log.notice("clock_skew", clock.message, skew.FIX, "error" if is_off else "warning")

    def _check_releases(self) -> None:
        """Show who must update p2prl while releases that can't work together meet."""
        outdated = self._peers.outdated()
        for who, (text, fix) in NOTICES.items():
            if who in outdated:
                self._context.log.notice(who, text, fix)
            else:
                self._context.log.clear(who)
