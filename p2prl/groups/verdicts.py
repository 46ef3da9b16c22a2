"""Sends makers the verdicts on their groups, and receives the leader's verdicts on ours.

In: verdicts of our own admission, batches of verdicts from the leader. Out: reputations, figures, calls to makers.

Invariants: only the leader sends verdicts, and only its verdicts count; each maker gets one call at a time, and a slow
maker delays no other. A refusal is sent at once. Makers with only admitted groups take turns, as each call costs the leader
more than the verdicts in it.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError
from p2prl.groups.admission import refusal
from p2prl.groups.audits import Audits
from p2prl.groups.counter_check import CounterCheck
from p2prl.groups.logprob_check import LogprobCheck
from p2prl.groups.store import Groups
from p2prl.leadership.state import Leadership
from p2prl.network.limits import Bucket
from p2prl.peers.store import Peers
from p2prl.records import Group, Hash, Verdict, Version, Wire
from p2prl.runtime import codec

WARN_EVERY = 50  # groups that could not be audited
BATCH = 160  # verdicts in one call: they fit, however long their reasons are
CALLS_PER_S = 8.0
BURST_S = 2.0  # to makers with only admitted groups
MAX_WAITING = 16_384  # makers; further ones are called at once


class VerdictBatch(Wire, frozen=True):
    """`is_new`: too few groups of the maker were good so far for the allowance of proven makers."""

    verdicts: tuple[Verdict, ...]
    is_new: bool = False


class Verdicts:
    def __init__(self, context: NodeContext, peers: Peers, leadership: Leadership, groups: Groups) -> None:
        self._context = context
        self._peers = peers
        self._leadership = leadership
        self._groups = groups
        self.logprobs = LogprobCheck()
        self.audits = Audits(context.identity.sign(b"p2prl audits 1\0" + context.swarm))
        self._counters = CounterCheck()
        self._waiting: dict[str, list[Verdict]] = {}  # the longest waiting first
        self._urgent: dict[str, None] = {}  # makers that don't wait for their turn
        self._turns = Bucket(CALLS_PER_S, BURST_S)
        self._calls: dict[str, asyncio.Task] = {}
        context.transport.serve("verdicts", self._on_verdicts)

    async def stop(self) -> None:
        await end_tasks([*self._calls.values()])

    def is_new(self, maker: str) -> bool:
        """Whether the maker shares a corner with all new keys: it is one, failed an audit, or chooses its prompts."""
        is_odd = self.audits.is_doubted(maker) or self._counters.are_chosen(maker)
        return self._peers.is_new(maker) or (self._peers.is_stranger(maker) and is_odd)

    def took(self, maker: str, counter: int, step: int) -> None:
        """Note the counter and the first version of a group that keeps to the rules."""
        self._counters.add(maker, counter, step)

    def judged(self, maker: str, verdict: Verdict) -> None:
        """Count the verdict for the maker's reputation, and send it to the maker if we lead."""
        self._peers.judged(maker, verdict)
        if self._leadership.leads and maker != self._context.me:
            batch = self._waiting.setdefault(maker, [])
            if len(batch) < BATCH:
                batch.append(verdict)
            if not verdict.admitted or len(batch) >= BATCH // 2 or len(self._waiting) > MAX_WAITING:
                self._urgent[maker] = None

    def refuse(self, maker: str, group_id: Hash, reason: str, detail: str = "") -> None:
        """Refuse a group that was admitted before."""
        verdict = refusal(group_id, reason, detail)
        self._groups.refuse(group_id, reason)
        self.judged(maker, verdict)

    def check_logprobs(self, maker: str, group_id: Hash, log_ratios: Sequence[float]) -> None:
        """Quarantine a maker whose answers contradict the log-probs that it reports, and refuse its pending groups."""
        if not self.logprobs.is_implausible(maker, log_ratios):
            return
        if maker == self._context.me:
            fix = "restart the node; if it happens again, start it with --engine transformers"
            self._context.log.error("this node's engine reports wrong log-probs, which spoils the training", fix=fix)
            return
        self.judged(maker, refusal(group_id, "unlikely_draws"))
        self._refuse_all(maker, "unlikely_draws")

    def to_audit(
        self, batch: Mapping[Hash, Group], parent: Hash, is_here: Callable[[Version], bool]
    ) -> dict[Hash, Group]:
        """Return the groups of a batch whose draws must be checked before a step from `parent` trains on it."""
        if not self._context.recipe.sampling.is_dictated:
            return {}
        return {
            group_id: group
            for group_id, group in batch.items()
            if group.maker != self._context.me
            and self.audits.is_due(group.maker, group_id, parent, all(map(is_here, group.versions)))
        }

    def audited(self, maker: str, group_id: Hash, evidence: Sequence[float], is_exact: bool) -> None:
        """Take the evidence against each answer of a group. `is_exact`: it was found under the group's own versions."""
        reason = self.audits.audited(maker, group_id, evidence, is_exact)
        if reason:
            self.refuse(maker, group_id, reason)
        if reason == "undrawn_maker":
            self._refuse_all(maker, reason)
        if reason == "weights_gone" and self._groups.counts.refused_here[reason] % WARN_EVERY == 0:
            fix = "if this goes on, raise storage.cache: audits need room for three states and the deltas of max_age versions"
            self._context.log.warning("groups are dropped: the weights that drew them are not here", fix=fix)

    def _refuse_all(self, maker: str, reason: str) -> None:
        """Refuse the maker's pending groups."""
        for row in (*self._groups.to_train(), *self._groups.to_score()):
            if row.maker == maker:
                self.refuse(maker, row.id, reason)
        self._peers.save_reputations()

    def send(self) -> None:
        """Start a call to each maker whose verdicts are due, and that has no call under way."""
        for maker in [maker for maker in self._urgent if maker not in self._calls]:
            self._call(maker)
        while maker := next((maker for maker in self._waiting if maker not in self._calls), ""):
            if self._turns.take(1, now := self._context.now()):
                self._turns.take(-1, now)
                return
            self._call(maker)

    def _call(self, maker: str) -> None:
        self._urgent.pop(maker, None)
        call = self._send(maker, tuple(self._waiting.pop(maker)))
        self._calls[maker] = task = asyncio.create_task(call, name=f"verdicts to {maker}")
        task.add_done_callback(lambda _: self._calls.pop(maker, None))

    async def _send(self, maker: str, verdicts: tuple[Verdict, ...]) -> None:
        try:
            await self._context.transport.call(
                maker, "verdicts", codec.encode(VerdictBatch(verdicts, self.is_new(maker)))
            )
        except PeerError as error:
            self._context.log.blame(error, maker)

    async def _on_verdicts(self, peer: str, body: bytes) -> bytes:
        batch = codec.decode(body, VerdictBatch)
        if peer != self._leadership.leader:
            return b""  # from a former leader, or from a peer that never led
        self._groups.is_new_maker = batch.is_new
        for verdict in batch.verdicts:
            if verdict.admitted:
                self._groups.leader_admitted(1)
                self._groups.admitted_at(verdict.group_id, self._leadership.newest)
            else:
                self._groups.leader_refused(verdict.group_id, verdict.reason)
        return b""
