"""Use the IPFS network for as long as the owner agrees: announce this node, look for its swarm, and report what fails."""

import asyncio
import contextlib
import math

import msgspec

from p2prl.core.context import NodeContext
from p2prl.errors import StoreError
from p2prl.network.meeting import RELAY_ADVICE, Meeting
from p2prl.peers.cards import VerifiedCard, swarm_card
from p2prl.peers.invites import NUM_SERVERS, Invite, invite_text
from p2prl.peers.meeting import consent, keep_secret, known_secret, meeting_for, remember_servers
from p2prl.peers.store import Peers

LISTING_METHOD = "p2prl/listing"
ROUND_S = 2.0
FIRST_PAUSE_S = 4.0  # between two searches of a node that has lost its swarm; it grows
MAX_PAUSE_S = 60.0
SETTLED_PAUSE_S = 300.0  # between two searches of a learner for other parts of a split swarm
REMEMBER_S = 600.0  # between two savings of the connected IPFS servers
NO_IPFS = "ipfs_unreachable"  # this and the next are notice codes
NO_PATH = "no_direct_connection"


class MeetingLoop:
    """`meeting` is what the transport uses now. `failure` says why the last search met nobody, or is ""."""

    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self.meeting: Meeting | None = None
        self.failure = ""
        self._is_undecided = False
        self._remembered_at = -math.inf
        self._is_on = asyncio.Event()
        context.transport.serve(LISTING_METHOD, self._on_listing)

    @property
    def state(self) -> str:
        """That of `MeetingState`, or "undecided" while the owner may still be asked."""
        return "undecided" if self._is_undecided else self._context.transport.meeting_state().now

    def invite(self, *, with_secrets: bool = True) -> str:
        """Return this node's invite; "" until it has an address. A public swarm's has nothing to hide."""
        context = self._context
        addresses = tuple(context.transport.addresses())
        meeting = self.meeting if with_secrets or context.rosters.founder else None
        members = context.members
        if members and with_secrets:
            members.refresh()  # a command may just have replaced the secret
        ticket = members.ticket if members and members.ticket.secret and with_secrets else None
        servers = (context.transport.meeting_state().servers or meeting.servers) if meeting else ()
        ip4_first = sorted(servers, key=lambda server: server.startswith("/ip6/"))
        invite = Invite(
            context.swarm, addresses, meeting.secret if meeting else b"", ticket, tuple(ip4_first[:NUM_SERVERS])
        )
        return invite_text(invite) if addresses else ""

    async def run(self) -> None:
        while True:
            await self.follow_consent()
            self._report()
            self._remember_servers()
            await asyncio.sleep(ROUND_S)

    def _remember_servers(self) -> None:
        context = self._context
        servers = context.transport.meeting_state().servers
        if servers and context.now() - self._remembered_at >= REMEMBER_S:
            self._remembered_at = context.now()
            with contextlib.suppress(StoreError):  # a full disk has a notice of its own
                remember_servers(context.home, servers)

    async def follow_consent(self) -> None:
        context = self._context
        agrees = consent(context.home, context.config)
        self._is_undecided = agrees is None
        meeting = self._wanted() if agrees else None
        if meeting != self.meeting:
            if (meeting is None) != (self.meeting is None):
                context.log.info(
                    "this node uses the IPFS network" if meeting else "this node has left the IPFS network"
                )
            self.meeting = meeting
            self.failure = ""
            await context.transport.use_meeting(meeting)
        if meeting is None:
            self._is_on.clear()
        else:
            self._is_on.set()

    def _wanted(self) -> Meeting | None:
        context = self._context
        secret = known_secret(context.home, context.recipe) or keep_secret(context.home, context.recipe)
        meeting = meeting_for(context.home, context.config, secret)
        return meeting and msgspec.structs.replace(
            meeting,
            announces=True,
            is_among_friends=not context.rosters.founder,
            is_listed=self._listed_card() is not None,
        )

    def _listed_card(self) -> VerifiedCard | None:
        """Return the card that this node offers to those who search. Only learners do, which keeps the list short."""
        context = self._context
        if not context.rosters.founder or not context.rosters.may_learn(context.me):
            return None
        listed = swarm_card(context.home, context.recipe, context.unix())
        return listed if listed and listed.card.is_listed else None

    async def _on_listing(self, peer: str, body: bytes) -> bytes:
        listed = self._listed_card()
        return listed.signed if listed else b""

    async def search(self) -> None:
        """Look for members often while this node is cut off. After that only learners look, and rarely."""
        context = self._context
        searched_at = -math.inf
        pause_s = 0.0
        state = self.state
        while True:
            await self._is_on.wait()
            if state != self.state:  # as when the network is back, so earlier failures say nothing
                state = self.state
                pause_s = 0.0
            is_cut_off = self._is_cut_off()
            if not is_cut_off:
                pause_s = 0.0
                self.failure = ""
            is_due = context.now() - searched_at >= (pause_s if is_cut_off else SETTLED_PAUSE_S)
            if is_due and (is_cut_off or context.rosters.may_learn(context.me)):
                reports = await context.transport.meet()
                self.failure = next((report.error for report in reports), "")
                searched_at = context.now()
                pause_s = min(max(FIRST_PAUSE_S, 1.25 * pause_s), MAX_PAUSE_S)
            await asyncio.sleep(ROUND_S)

    def _is_cut_off(self) -> bool:
        rosters = self._context.rosters
        others = self._peers.others()
        return not (others if rosters.may_learn(self._context.me) else any(map(rosters.may_learn, others)))

    def _report(self) -> None:
        log = self._context.log
        state = self._context.transport.meeting_state()
        if state.now == "unreachable":
            text = "no node of the IPFS network answers, so this node can't meet others through it"
            log.notice(NO_IPFS, text, "p2prl keeps trying; check the connection, and swarm.ipfs_bootstrap")
        else:
            log.clear(NO_IPFS)
        # Anybody can call a public swarm. A stranger's failure is this node's problem only if its own router is at fault.
        is_ours = state.randomises_ports or not self._context.rosters.founder or self._is_cut_off()
        if state.obstacle and is_ours:
            log.notice(NO_PATH, str(state.obstacle), RELAY_ADVICE)
        else:
            log.clear(NO_PATH)
