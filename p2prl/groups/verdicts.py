"""Sends workers the verdicts on their groups, and receives the leader's verdicts on ours.

Only the leader sends verdicts, and only its verdicts count; each worker gets one call at a time, and a slow
worker delays no other. A refusal is sent at once. Workers with only admitted groups take turns, as each call costs the leader
more than the verdicts in it.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError
from p2prl.groups.admission import refusal
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.network.limits import TokenBucket
from p2prl.records import Count, Group, Hash, Verdict, Version, Wire
from p2prl.runtime import codec

WARN_EVERY = 50  # groups that could not be audited
BATCH = 160  # verdicts in one call: they fit, however long their reasons are
CALLS_PER_S = 8.0  # to workers whose groups were all admitted
BURST_S = 2.0
MAX_WAITING = 16_384  # workers; further ones are called at once
NOT_REPEATED = ("too_old", "quarantined")  # a worker finds out the first itself, and keeps its groups after the second


class VerdictBatch(Wire, frozen=True):
    """`is_new`: the worker has too few verified groups so far to get the quota of proven workers."""

    verdicts: tuple[Verdict, ...]
    is_new: bool = False
    tier: Count | None = None  # see `allocation.delays`


class Verdicts:
    def __init__(self, context: NodeContext, leadership: Leadership, groups: Groups) -> None:
        self._context = context
        self._trust = context.trust
        self._leadership = leadership
        self._groups = groups
        self._waiting: dict[str, list[Verdict]] = {}  # the longest waiting first
        self._urgent: dict[str, None] = {}  # workers that don't wait for their turn
        self._rate_limit = TokenBucket(CALLS_PER_S, BURST_S)
        self._calls: dict[str, asyncio.Task] = {}
        context.transport.serve("verdicts", self._on_verdicts)

    async def stop(self) -> None:
        await end_tasks([*self._calls.values()])

    def record_counter(self, worker: str, counter: int, step: int) -> None:
        """Feed a valid group's counter and first version to the test for cherry-picking, and rank its worker."""
        # A host draws the prompts whatever the version, and its lack of room lets later counters begin first.
        self._trust.counters.add(worker, counter, 0 if self._context.recipe.has_tools else step)
        if not self._trust.standing(worker).is_restricted:  # keys cost nothing, so new ones must not crowd a tier
            self._leadership.group_arrived(worker, step)

    def record_verdict(self, worker: str, verdict: Verdict) -> None:
        """Count the verdict for the worker's reputation, and send it to the worker if we lead."""
        self._trust.record_verdict(worker, verdict)
        if self._leadership.leads and worker != self._context.me:
            batch = self._waiting.setdefault(worker, [])
            if len(batch) < BATCH:
                batch.append(verdict)
            if not verdict.admitted or len(batch) >= BATCH // 2 or len(self._waiting) > MAX_WAITING:
                self._urgent[worker] = None

    def repeat_refusals(self, worker: str, group_ids: Iterable[Hash]) -> None:
        """Tell a worker which of the groups that it announces again were given up here.

        It misses a verdict while it is offline, or if this node did not lead yet. Those groups would then fill its in-flight
        quota for `max_age` versions.
        """
        if not self._leadership.leads or len(self._waiting) > MAX_WAITING:
            return
        for group_id in group_ids:
            reason = self._groups.why_given_up(group_id)
            if reason and reason not in NOT_REPEATED and len(self._waiting.get(worker, ())) < BATCH:
                self._waiting.setdefault(worker, []).append(Verdict(group_id, admitted=False, reason=reason))

    def refuse(self, worker: str, group_id: Hash, reason: str, detail: str = "") -> None:
        """Refuse a group that was admitted before."""
        verdict = refusal(group_id, reason, detail)
        self._groups.refuse(group_id, reason)
        self.record_verdict(worker, verdict)

    def check_logprobs(self, worker: str, group_id: Hash, log_ratios: Sequence[float]) -> None:
        """Quarantine a worker whose completions contradict the log-probs that it reports, and refuse its pending groups."""
        if not self._trust.logprobs.is_implausible(worker, log_ratios):
            return
        if worker == self._context.me:
            fix = "restart the node; if it happens again, start it with --engine transformers"
            self._context.log.error("this node's engine reports wrong log-probs, which spoils the training", fix=fix)
            return
        self.record_verdict(worker, refusal(group_id, "unlikely_draws"))
        self._refuse_all(worker, "unlikely_draws")

    def to_audit(
        self, batch: Mapping[Hash, Group], parent: Hash, is_here: Callable[[Version], bool]
    ) -> dict[Hash, Group]:
        """Return the groups of a batch that must be audited before a step from `parent` trains on it."""
        if not self._context.recipe.sampling.is_verifiable:
            return {}
        return {
            group_id: group
            for group_id, group in batch.items()
            if group.worker != self._context.me
            and self._trust.audits.is_due(group.worker, group_id, parent, all(map(is_here, group.versions)))
        }

    def audited(self, worker: str, group_id: Hash, evidence: Sequence[float], is_exact: bool) -> None:
        """Act on an audit's per-completion log-likelihood ratios. `is_exact`: it used the group's own policy versions."""
        reason = self._trust.audits.audited(worker, group_id, evidence, is_exact)
        if reason:
            self.refuse(worker, group_id, reason)
        if reason == "undrawn_maker":
            self._refuse_all(worker, reason)
        if reason == "weights_gone" and self._groups.refused_here[reason] % WARN_EVERY == 0:
            fix = "if this goes on, raise storage.cache: audits need room for three states and the deltas of max_age versions"
            self._context.log.warning("groups are dropped: the weights that sampled them are not here", fix=fix)

    def _refuse_all(self, worker: str, reason: str) -> None:
        """Refuse the worker's pending groups."""
        for row in (*self._groups.to_train(), *self._groups.to_score()):
            if row.worker == worker:
                self.refuse(worker, row.id, reason)
        self._trust.save_reputations()

    def send(self) -> None:
        """Start a call to each worker whose verdicts are due, and that has no call under way."""
        for worker in [worker for worker in self._urgent if worker not in self._calls]:
            self._call(worker)
        while worker := next((worker for worker in self._waiting if worker not in self._calls), ""):
            if self._rate_limit.take(1, now := self._context.now()):
                self._rate_limit.take(-1, now)
                return
            self._call(worker)

    def _call(self, worker: str) -> None:
        self._urgent.pop(worker, None)
        call = self._send(worker, tuple(self._waiting.pop(worker)))
        self._calls[worker] = task = asyncio.create_task(call, name=f"verdicts to {worker}")
        task.add_done_callback(lambda _: self._calls.pop(worker, None))

    async def _send(self, worker: str, verdicts: tuple[Verdict, ...]) -> None:
        batch = VerdictBatch(
            verdicts, self._trust.standing(worker).is_restricted, self._leadership.delays.tier_of(worker)
        )
        try:
            await self._context.transport.call(worker, "verdicts", codec.encode(batch))
        except PeerError as error:
            self._context.log.blame(error, worker)

    async def _on_verdicts(self, peer: str, body: bytes) -> bytes:
        batch = codec.decode(body, VerdictBatch)
        if peer != self._leadership.leader:
            return b""  # from a former leader, or from a peer that never led
        self._groups.outbox.leader_classified(batch.is_new)
        self._leadership.set_tier(batch.tier)
        for verdict in batch.verdicts:
            if verdict.admitted:
                self._groups.outbox.leader_admitted(1)
                self._groups.outbox.admitted_at(verdict.group_id, self._leadership.newest)
            else:
                self._groups.leader_refused(verdict.group_id, verdict.reason)
        return b""
