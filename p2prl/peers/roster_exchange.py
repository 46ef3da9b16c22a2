"""Spread the roster, the founder's signed list of learners, and warn this node's owner when it is missing or expires.

Every hello and ping reply carries a `mark`, the number and hash of the sender's roster, and a node fetches a newer roster
from the peer that names it. So a new one reaches a thousand nodes within seconds without a broadcast. Twins, which are
conflicting rosters with the same number, spread the same way.
"""

from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.roster import MAX_TWINS, RosterOutcome
from p2prl.errors import BadRecord
from p2prl.records import Wire
from p2prl.runtime import codec
from p2prl.runtime.clock import utc_date

METHOD = "p2prl/roster"
TWINS = "roster_twins"
WARN_S = 21 * 86400.0
RENEW = "ask the founder for a new roster, who runs: p2prl swarm roster --renew"


class Twins(Wire, frozen=True):
    """Different rosters that the founder signed with the same number."""

    rosters: Annotated[tuple[bytes, ...], Meta(max_length=MAX_TWINS)]


class RosterExchange:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._rosters = context.rosters
        context.transport.serve(METHOD, self._on_request)
        context.transport.serve(TWINS, self._on_twins)

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        return self._rosters.signed

    async def _on_twins(self, peer: str, body: bytes) -> bytes:
        return codec.encode(Twins(self._rosters.twins))

    async def compare(self, peer: str, mark: bytes, twins_mark: bytes = b"") -> None:
        """Fetch the peer's roster if `mark` is that of a newer one, and twins of ours that it has. Raises PeerError."""
        rosters = self._rosters
        if not rosters.is_used:
            return
        if twins_mark not in (b"", rosters.twins_mark) and mark >= rosters.mark:
            reply = await self._context.transport.call(peer, TWINS, b"", timeout_s=3.0)
            for data in codec.decode(reply, Twins).rosters:
                self._report(rosters.take(data))
        if mark <= rosters.mark:
            return
        data = await self._context.transport.call(peer, METHOD, b"", timeout_s=3.0)
        try:
            self._report(self._take(data))
        except BadRecord as error:
            raise BadRecord(f"sent an invalid roster: {error}", peer=peer) from None
        if self._rosters.mark < mark:
            raise BadRecord("names a newer roster than it has", peer=peer)

    def _take(self, data: bytes) -> RosterOutcome:
        """The founder's node keeps a revocation that a roster from the founder's other machine overlooks."""
        rosters = self._rosters
        if rosters.founder and rosters.conflicts(data) and (founder := self._context.founder_key()):
            rosters.reconcile(data, founder)
            self._context.log.warning(
                "two computers signed conflicting rosters, so this node signed one with the changes of both",
                fix=f"check it: {self._context.home.command} swarm roster",
            )
            return RosterOutcome.NEW
        return rosters.take(data)

    def refresh(self) -> None:
        """Load a roster that this node's owner signed or imported, and update the warnings."""
        self._report(self._rosters.reload())
        if self._rosters.founder:
            self._warn_of_expiry()

    def _report(self, outcome: RosterOutcome | None) -> None:
        log = self._context.log
        rosters = self._rosters
        if outcome in (RosterOutcome.NEW, RosterOutcome.TWIN):
            log.info(
                "the founder's list of learners has arrived", number=rosters.number, learners=len(rosters.learners())
            )
        if outcome is RosterOutcome.NEW:
            log.clear("roster_twice")
        elif outcome is RosterOutcome.TWIN:
            text = f"the founder signed two different rosters with number {rosters.number}; all nodes merge them"
            log.notice("roster_twice", text, "the founder should look at it (p2prl swarm roster) and sign another")

    def _warn_of_expiry(self) -> None:
        """Warn before the learners' roster entries expire, and show an error once all have."""
        log = self._context.log
        rosters = self._rosters
        now = self._context.unix()
        if rosters.newest is None:
            text = "this node has no roster of the swarm's learners yet, so it takes no version of the model"
            log.notice(
                "no_roster", text, "it comes from the first peer that has one; the founder makes it: p2prl swarm"
            )
            return
        log.clear("no_roster")
        own_expiry = rosters.until(self._context.me)
        last_expiry = rosters.until()
        if last_expiry <= now:
            text = f"no peer may train the model since {utc_date(last_expiry)}: all learners in the roster have expired"
            log.notice("roster_ends", text, f"{RENEW}; check the clock of the machine that signs it", "error")
        elif last_expiry - now < WARN_S:
            text = (
                f"the time of the last learner ends on {utc_date(last_expiry)}; then nobody trains the model any more"
            )
            log.notice("roster_ends", text, RENEW)
        elif now < own_expiry < now + WARN_S:
            log.notice("roster_ends", f"this node's time as a learner ends on {utc_date(own_expiry)}", RENEW)
        else:
            log.clear("roster_ends")
