"""Lets idle learners audit waiting groups, so that the leader needn't before it trains on them.

In: groups that the leader must audit in any case; calls of the standby and of members. Out: their findings, to `Audits`.

Invariants: only the roster's learners audit, each at most one step's corner for each version. A finding counts only for a
group that was lent to its sender. A finding blames no maker: the leader scores a doubtful group itself, and
some of the others. The standby scores only groups that it admitted itself: with others, a leader could keep it from
giving its opinion and from taking over.
"""

from collections.abc import Awaitable, Callable, Collection
from itertools import islice
from typing import Annotated

from msgspec import Meta

from p2prl import codec
from p2prl.errors import P2prlError, PeerError
from p2prl.groups.audits import log_bet
from p2prl.groups.ledger import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.here import Here
from p2prl.leadership.ledger import Leadership
from p2prl.learner.helper import Helper
from p2prl.learner.lot_messages import MAX_LOT, Lot
from p2prl.learner.messages import Audited
from p2prl.peers.limits import NEW_PARTS
from p2prl.records import Hash, Wire
from p2prl.step_records import StepInput
from p2prl.turns import Turns
from p2prl.versions.ledger import Versions

ASK, TELL = "to_audit", "audited"
MAX_SEARCHED = 1024  # waiting groups, in one call


class Findings(Wire, frozen=True):
    """The log of the bet against each group that the sender scored under the group's own versions."""

    bets: Annotated[tuple[tuple[Hash, float], ...], Meta(max_length=MAX_LOT)]


class LentAudits:
    def __init__(
        self, here: Here, versions: Versions, leadership: Leadership, groups: Groups, verdicts: Verdicts, helper: Helper,
        turns: Turns,
    ) -> None:  # fmt: skip
        self._here, self._versions, self._leadership = here, versions, leadership
        self._groups, self._verdicts, self._helper, self._turns = groups, verdicts, helper, turns
        self._lent: dict[str, dict[Hash, str]] = {}  # by auditor: groups with their makers
        self._lent_at: dict[str, Hash] = {}  # heads
        self._size = min(MAX_LOT, -(-here.recipe.learner.groups_per_step // NEW_PARTS))
        self._asked_at = b""  # a head
        self.in_step: Collection[Hash] = ()  # groups that this node trains on now
        here.transport.serve(ASK, self._on_ask)
        here.transport.serve(TELL, self._on_findings)

    async def help(self, score: Callable[[StepInput], Awaitable[object]]) -> None:
        """Audit some groups for the leader, once for each head. The learner process must hold the head."""
        here, versions, leader, head = self._here, self._versions, self._leadership.leader, self._versions.head
        is_wanted = here.rosters.founder and here.recipe.sampling.is_dictated and here.can_learn
        must_draw = self._turns.shared and self._leadership.is_seated(here.me)  # or the leader would have a lot for it
        if not is_wanted or must_draw or leader in ("", here.me) or self._asked_at == versions.head_id:
            return
        self._asked_at = versions.head_id
        try:
            body = await here.transport.call(leader, ASK, versions.head_id, timeout_s=2.0)
            lent = codec.decode(body, Lot).group_ids[: self._size]
            if self._leadership.stands_by():
                admitted = {row.id for row in self._groups.to_train()}
                lent = tuple(name for name in lent if name in admitted)
            fetched = zip(lent, await self._helper.fetch(leader, lent), strict=True)
            groups = {name: group for name, group in fetched if all(map(versions.has_state, group.versions))}
            ages = tuple((0,) * len(group.versions) for group in groups.values())
            if not groups:
                return
            async with self._turns.learn():
                reply = await score(StepInput(tuple(groups.values()), tuple(groups), ages, head, 0, 0.0))
            if isinstance(reply, Audited) and not reply.missing:
                findings = Findings(tuple(zip(groups, map(log_bet, reply.evidence), strict=True)))
                for group_id, bet in findings.bets:  # this node may lead next
                    self._verdicts.audits.told(here.me, groups[group_id].maker, group_id, bet)
                await here.transport.call(leader, TELL, codec.encode(findings), timeout_s=2.0)
        except PeerError as error:
            if error.code != "unknown_method":
                here.log.blame(error, leader)
        except P2prlError as error:  # the learner's loop starts another process if this one ended
            here.log.warning("can't audit groups for the leader", why=str(error)[:200])

    async def _on_ask(self, peer: str, body: bytes) -> bytes:
        here, audits = self._here, self._verdicts.audits
        here.rosters.check(peer, "asks for groups to audit")
        is_due = self._lent_at.get(peer) != body == self._versions.head_id and peer not in audits.barred
        if not (here.rosters.founder and self._leadership.leads and is_due):
            return codec.encode(Lot())
        self._lent_at[peer] = body
        taken = {*self.in_step, *(name for lent in self._lent.values() for name in lent)}
        rows = (row for row in self._groups.to_train()[-MAX_SEARCHED:] if row.maker not in (peer, here.me))
        due = (row for row in rows if row.id not in taken and audits.may_lend(row.maker, row.id))
        self._lent[peer] = {row.id: row.maker for row in islice(due, self._size)}
        return codec.encode(Lot(0, tuple(self._lent[peer])))

    async def _on_findings(self, peer: str, body: bytes) -> bytes:
        self._here.rosters.check(peer, "audits groups")
        lent = self._lent.pop(peer, {})
        for group_id, bet in codec.decode(body, Findings).bets:
            if maker := lent.pop(group_id, ""):
                self._verdicts.audits.told(peer, maker, group_id, bet)
        return b""
