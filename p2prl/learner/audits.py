"""Let idle learners audit waiting groups, so that the leader need not before it trains on them.

Only the roster's learners audit, each at most the new keys' share of a step for each version. A finding counts only for a
group that was delegated to its sender. A finding blames no worker: the leader scores a doubtful group itself, and
some of the others. The standby scores only groups that it admitted itself: with others, a leader could keep it from
cross-checking and from taking over.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import islice
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.errors import P2prlError, PeerError
from p2prl.groups.audits import LOG_SUSPECT_LIMIT, log_bet
from p2prl.groups.logprob_check import LOG_LIMIT, MAX_WORKERS, LogprobCheck, after
from p2prl.groups.store import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.state import Leadership
from p2prl.learner.committee.member import CommitteeMember
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.records import Hash, PartReceipt, Wire
from p2prl.runtime import codec
from p2prl.step_records import Ratios, StepInput
from p2prl.trainer.parallel.messages import MAX_UNIT_GROUPS, Lot
from p2prl.trainer.protocol import Audited
from p2prl.versions.store import Versions

ASK = "to_audit"
REPORT = "audited"
MAX_SEARCHED = 1024  # waiting groups, in one call


class Findings(Wire, frozen=True):
    """The log-likelihood ratio ("bet") against each group that the sender scored under the group's own versions."""

    bets: Annotated[tuple[tuple[Hash, float], ...], Meta(max_length=MAX_UNIT_GROUPS)]


class DelegatedAudits:
    def __init__(
        self, context: NodeContext, versions: Versions, leadership: Leadership, groups: Groups, verdicts: Verdicts,
        helper: CommitteeMember,
        turns: GpuLock,
    ) -> None:  # fmt: skip
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._verdicts = verdicts
        self._helper = helper
        self._gpu_lock = turns
        self._delegated: dict[str, dict[Hash, str]] = {}  # by auditor: groups with their workers
        self._delegated_at: dict[str, Hash] = {}  # heads
        self._size = min(MAX_UNIT_GROUPS, -(-context.recipe.learner.groups_per_step // NEWCOMER_ONE_IN))
        self._asked_at = b""  # a head
        self.in_step: Collection[Hash] = ()  # groups that this node trains on now
        context.transport.serve(ASK, self._on_ask)
        context.transport.serve(REPORT, self._on_findings)

    async def help(self, score: Callable[[StepInput], Awaitable[object]]) -> None:
        """Audit some groups for the leader, once for each head. The trainer process must hold the head."""
        context = self._context
        versions = self._versions
        leader = self._leadership.leader
        head = self._versions.head
        is_wanted = context.rosters.founder and context.recipe.sampling.is_verifiable and context.can_learn
        must_sample = self._gpu_lock.shared and self._leadership.is_in_committee(
            context.me
        )  # or the leader would have a work unit for it
        if not is_wanted or must_sample or leader in ("", context.me) or self._asked_at == versions.head_id:
            return
        self._asked_at = versions.head_id
        try:
            body = await context.transport.call(leader, ASK, versions.head_id, timeout_s=2.0)
            delegated = codec.decode(body, Lot).group_ids[: self._size]
            if self._leadership.stands_by():
                admitted = {row.id for row in self._groups.to_train()}
                delegated = tuple(name for name in delegated if name in admitted)
            fetched = zip(delegated, await self._helper.fetch(leader, delegated), strict=True)
            groups = {name: group for name, group in fetched if all(map(versions.has_state, group.versions))}
            ages = tuple((0,) * len(group.versions) for group in groups.values())
            if not groups:
                return
            async with self._gpu_lock.learn():
                reply = await score(StepInput(tuple(groups.values()), tuple(groups), ages, head, 0, 0.0))
            if isinstance(reply, Audited) and not reply.missing:
                findings = Findings(tuple(zip(groups, map(log_bet, reply.evidence), strict=True)))
                for group_id, bet in findings.bets:  # this node may lead next
                    self._verdicts.audits.record_finding(context.me, groups[group_id].maker, group_id, bet)
                await context.transport.call(leader, REPORT, codec.encode(findings), timeout_s=2.0)
        except PeerError as error:
            if error.code != "unknown_method":
                context.log.blame(error, leader)
        except P2prlError as error:  # the learner's loop starts another process if this one ended
            context.log.warning("can't audit groups for the leader", why=str(error)[:200])

    async def _on_ask(self, peer: str, body: bytes) -> bytes:
        context = self._context
        audits = self._verdicts.audits
        context.rosters.check(peer, "asks for groups to audit")
        is_due = self._delegated_at.get(peer) != body == self._versions.head_id and peer not in audits.barred
        if not (context.rosters.founder and self._leadership.leads and is_due):
            return codec.encode(Lot())
        self._delegated_at[peer] = body
        taken = {*self.in_step, *(name for delegated in self._delegated.values() for name in delegated)}
        rows = (row for row in self._groups.to_train()[-MAX_SEARCHED:] if row.maker not in (peer, context.me))
        due = (row for row in rows if row.id not in taken and audits.may_delegate(row.maker, row.id))
        self._delegated[peer] = {row.id: row.maker for row in islice(due, self._size)}
        return codec.encode(Lot(0, tuple(self._delegated[peer])))

    async def _on_findings(self, peer: str, body: bytes) -> bytes:
        self._context.rosters.check(peer, "audits groups")
        delegated = self._delegated.pop(peer, {})
        for group_id, bet in codec.decode(body, Findings).bets:
            if worker := delegated.pop(group_id, ""):
                self._verdicts.audits.record_finding(peer, worker, group_id, bet)
        return b""


WATCHED = 32  # groups after a suspicion; more while the leader's own test has one


class WorkerSuspicion:
    """Decides which log ratios of a step count against a worker: only those that the leader has computed itself. No I/O.

    What members tell goes through the log-prob test too, but only raises a suspicion. Then the leader computes the
    partial gradient with that group again, and those with the worker's next groups.

    Invariant: a member can't frame a worker, not even with true ratios. It can choose the group that raises the
    suspicion, and high ratios of chosen groups would add up. So that group counts only if it is proof by itself, and the
    next ones all count.
    """

    def __init__(self, me: str, verdicts: Verdicts) -> None:
        self._me = me
        self._verdicts = verdicts
        self._claimed = LogprobCheck()
        self._watched: dict[str, int] = {}  # workers, with the groups that are left
        self._suspect: set[Hash] = set()  # groups of this round
        self._scored: dict[Hash, Sequence[float]] = {}

    def begin(self) -> None:
        self._suspect = set()
        self._scored = {}

    def is_to_score(self, unit: StepInput, claimed: Ratios) -> bool:
        """Take the log ratios that a partial gradient tells, and return whether the leader must have its own."""
        for group, group_id, ratios in zip(unit.groups, unit.group_ids, claimed, strict=False):
            if self._claimed.is_implausible(group.maker, ratios):
                self._suspect.add(group_id)
        return not self._suspect.isdisjoint(unit.group_ids) or any(
            group.maker in self._watched for group in unit.groups
        )

    def scored(self, unit: StepInput, ratios: Ratios) -> None:
        self._scored.update(zip(unit.group_ids, ratios, strict=True))

    def assess(self, step: StepInput, receipts: Sequence[PartReceipt], reported: Ratios) -> None:
        """Test the workers of a step that was made. Without receipts, the leader computed all of it."""
        ours = [each.member == self._me for each in receipts for _ in range(each.num_groups)] or [True] * len(reported)
        suspects = []
        for group, group_id, claimed, is_ours in zip(step.groups, step.group_ids, reported, ours, strict=True):
            worker = group.maker
            ratios = claimed if is_ours else self._scored.get(group_id, ())
            if is_ours or worker in self._watched or after(-math.inf, ratios) > LOG_LIMIT:
                self._verdicts.check_logprobs(worker, group_id, ratios)
            if worker in self._watched:
                self._watched[worker] -= 1
                if self._watched[worker] <= 0 and self._verdicts.logprobs.log_statistic(worker) <= LOG_SUSPECT_LIMIT:
                    del self._watched[worker]
            if group_id in self._suspect:
                suspects.append(worker)
        self._watched = dict([*(self._watched | dict.fromkeys(suspects, WATCHED)).items()][-MAX_WORKERS:])
