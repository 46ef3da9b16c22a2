"""Use other learners' work to check workers, without trusting those learners.

An audit re-scores a group to check that it was really sampled from the policy. The roster is the founder's signed list of
learners, and the standby next in line to lead. Committee members each compute the partial gradient of a work unit, a part
of the batch.

`DelegatedAudits` lets idle learners audit waiting groups (see `trust/audits.py`), which saves the leader's time.
"""

from collections.abc import Awaitable, Callable, Collection
from itertools import islice
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.errors import P2prlError, PeerError
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.member import CommitteeMember
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.records import Hash, Wire
from p2prl.runtime import codec
from p2prl.step_records import StepInput
from p2prl.trainer.parallel.messages import MAX_UNIT_GROUPS, WorkUnit
from p2prl.trainer.protocol import Audited
from p2prl.trust.audits import log_likelihood_ratio
from p2prl.versions.store import Versions

ASK = "to_audit"
REPORT = "audited"
MAX_SEARCHED = 1024  # One call looks at no more than this many waiting groups.


class Findings(Wire, frozen=True):
    """Audit results. `bets`: each group's log-likelihood ratio of forged to honest, under its own policy versions."""

    bets: Annotated[tuple[tuple[Hash, float], ...], Meta(max_length=MAX_UNIT_GROUPS)]


class DelegatedAudits:
    """Both sides of delegation: the leader hands out groups, and an idle learner audits them and reports back.

    Only learners on the founder's roster audit. For each version, each gets at most the new workers' share of a batch. A
    finding counts only for a group that was delegated to its sender, and never penalises a worker: the leader audits every
    failed group again, and some of the others. The standby audits only groups that it admitted itself. Otherwise a leader
    could keep it too busy to cross-check versions or take over.
    """

    def __init__(
        self, context: NodeContext, versions: Versions, leadership: Leadership, groups: Groups,
        member: CommitteeMember,
        gpu_lock: GpuLock,
    ) -> None:  # fmt: skip
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._member = member
        self._gpu_lock = gpu_lock
        # This maps each auditor to its groups, and each group to its worker.
        self._delegated: dict[str, dict[Hash, str]] = {}
        self._delegated_head: dict[str, Hash] = {}  # This maps each auditor to the head at its last request.
        self._max_groups = min(MAX_UNIT_GROUPS, -(-context.recipe.learner.groups_per_step // NEWCOMER_ONE_IN))
        self._head_at_last_request = b""
        self.in_step: Collection[Hash] = ()  # This node is training on these groups now.
        context.transport.serve(ASK, self._on_ask)
        context.transport.serve(REPORT, self._on_findings)

    async def help(self, score: Callable[[StepInput], Awaitable[object]]) -> None:
        """Audit some groups for the leader, once for each head. The trainer process must hold the head."""
        context = self._context
        versions = self._versions
        leader = self._leadership.leader
        head = self._versions.head
        is_wanted = context.rosters.founder and context.recipe.sampling.is_verifiable and context.can_learn
        if not is_wanted or leader in ("", context.me) or self._head_at_last_request == versions.head_id:
            return
        self._head_at_last_request = versions.head_id
        try:
            body = await context.transport.call(leader, ASK, versions.head_id, timeout_s=2.0)
            # `WorkUnit`: a work unit's message, used here for its ids.
            unit = codec.decode(body, WorkUnit)
            delegated = unit.group_ids[: self._max_groups]
            if self._leadership.stands_by():
                admitted = {row.id for row in self._groups.to_train()}
                delegated = tuple(group_id for group_id in delegated if group_id in admitted)
            fetched = zip(delegated, await self._member.fetch(leader, delegated), strict=True)
            groups = {group_id: group for group_id, group in fetched if all(map(versions.has_state, group.versions))}
            ages = tuple((0,) * len(group.versions) for group in groups.values())
            if not groups:
                return
            async with self._gpu_lock.learn():
                audit = StepInput(
                    groups=tuple(groups.values()),
                    group_ids=tuple(groups),
                    ages=ages,
                    parent=head,
                    term=0,
                    on_policy_ess=0.0,
                )
                reply = await score(audit)
            if isinstance(reply, Audited) and not reply.missing:
                findings = Findings(tuple(zip(groups, map(log_likelihood_ratio, reply.evidence), strict=True)))
                for group_id, log_ratio in findings.bets:  # This node keeps the findings too, since it may lead next.
                    context.trust.audits.record_finding(context.me, groups[group_id].worker, group_id, log_ratio)
                await context.transport.call(leader, REPORT, codec.encode(findings), timeout_s=2.0)
        except PeerError as error:
            context.log.blame(error, leader)
        except P2prlError as error:  # The learner's loop starts another process if this one ended.
            context.log.warning("can't audit groups for the leader", why=str(error)[:200])

    async def _on_ask(self, peer: str, body: bytes) -> bytes:
        context = self._context
        audits = self._context.trust.audits
        context.rosters.check(peer, "asks for groups to audit")  # This raises unless the peer is a learner.
        is_first_at_head = body == self._versions.head_id and self._delegated_head.get(peer) != body
        is_due = is_first_at_head and peer not in audits.barred
        if not (context.rosters.founder and self._leadership.leads and is_due):
            return codec.encode(WorkUnit())
        self._delegated_head[peer] = body
        taken = {*self.in_step, *(group_id for delegated in self._delegated.values() for group_id in delegated)}
        rows = (row for row in self._groups.to_train()[-MAX_SEARCHED:] if row.worker not in (peer, context.me))
        due = (row for row in rows if row.id not in taken and audits.may_delegate(row.worker, row.id))
        self._delegated[peer] = {row.id: row.worker for row in islice(due, self._max_groups)}
        ids = tuple(self._delegated[peer])
        return codec.encode(WorkUnit(0, ids))

    async def _on_findings(self, peer: str, body: bytes) -> bytes:
        self._context.rosters.check(peer, "audits groups")
        delegated = self._delegated.pop(peer, {})
        for group_id, log_ratio in codec.decode(body, Findings).bets:
            if worker := delegated.pop(group_id, ""):
                self._context.trust.audits.record_finding(peer, worker, group_id, log_ratio)
        return b""
