"""The leader's view of its committee: who is a member, and whose partial gradients can be trusted.

The leader chooses which partial gradients to recompute only after it has received them. Strikes for failed checks are
published in manifests, from which members and later leaders learn of them.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

import msgspec

from p2prl.allocation.seats import Seats
from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, LearnerError
from p2prl.leadership.rank import rank
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.checks import BARRED_AT, GradientChecks, Standing
from p2prl.learner.committee.exchange import reported_ratios
from p2prl.peers.store import Peers
from p2prl.records import MAX_STRIKES, Group, Hash, PartReceipt, PeerInfo
from p2prl.runtime import codec
from p2prl.runtime.identity import friendly_name
from p2prl.step_records import StepInput
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import GroupIds, WorkUnit
from p2prl.trainer.protocol import gradient_bytes
from p2prl.trust.suspicion import WorkerSuspicion
from p2prl.versions.chain.credit import learner_rows
from p2prl.versions.store import Versions

FILL_EVERY_S = 1.0
REVIEW_S = 300.0  # A better candidate can replace a member this often.
IDLE_S = 900.0  # A member drops in rank for each such span of steps to which it contributed nothing.
NOTICE = "false_gradients"
OWN_NOTICE = "own_gradients_differ"
PARDON = "Any new roster of the founder lifts the bar"
OWN_REMEDY = "check this machine's GPU, its driver and any overclocking; until then, run it with --role rollout"


class CommitteeMembers:
    """Chooses the members of the committee. No I/O.

    A member stays until the next review, since starting a trainer is slow. A peer that announces a high speed and delivers
    nothing ranks below all others.
    """

    def __init__(self, max_members: int) -> None:
        self.members: tuple[str, ...] = ()
        self._max_members = max_members
        self._idle_s: dict[str, float] = {}
        self._review_at: float | None = None

    def fill(
        self, ranked: Sequence[str], incumbents: Collection[str], now: float, barred: Collection[str] = ()
    ) -> None:
        """Fill the committee with the best-ranked peers. Between reviews, current members (`incumbents`) have priority."""
        if self._review_at is None:
            self._review_at = now + REVIEW_S
        elif now >= self._review_at:
            self._review_at = now + REVIEW_S
            incumbents = ()
        eligible = sorted(
            ranked, key=lambda peer: (peer in barred, peer not in incumbents, self._idle_s.get(peer, 0.0) // IDLE_S)
        )
        self.members = tuple(eligible[: self._max_members])

    def demote(self, members: Collection[str]) -> None:
        """Rank members whose work unit failed or was overdue below other peers, until they deliver again."""
        for peer in members:
            self._idle_s[peer] = self._idle_s.get(peer, 0.0) + IDLE_S

    def after_step(self, delivered: Collection[str], step_s: float) -> None:
        for peer in self.members:
            self._idle_s[peer] = self._idle_s.get(peer, 0.0) + step_s
        for peer in delivered:
            self._idle_s.pop(peer, None)


Check = Callable[[StepInput], Awaitable[protocol.Reply]]  # A check recomputes a partial gradient.


class Committee:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        suspicion: WorkerSuspicion,
    ) -> None:
        self.suspicion = suspicion
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._membership = CommitteeMembers(context.recipe.learner.committee - 1)
        self._checks = GradientChecks(context.me)
        self._seats = Seats()
        self._term = 0
        self._roster = context.rosters.number  # Strikes count under this roster only.
        # The seed is a signature, so that no peer can predict the checks.
        self._random = random.Random(context.identity.sign(b"p2prl parts 1\0" + peers.boot_id))

    async def run(self) -> None:
        """Keep the committee filled while this node leads."""
        leadership = self._leadership
        while True:
            self._sync_strikes()
            self._show_notices()
            if leadership.leads:
                ranked = [peer for peer in self._eligible() if not self._seats.is_released(peer, self._context.now())]
                self._membership.fill(
                    ranked, {*filter(leadership.is_in_committee, ranked)}, self._context.now(), self._checks.barred
                )
                leadership.appoint_committee(self._membership.members)
            await asyncio.sleep(FILL_EVERY_S)

    def strikes(self) -> tuple[str, ...]:
        """Return `Manifest.strikes`, which passes strikes on to later leaders. Learners come first, then helpers."""
        self._sync_strikes()  # Publishing old strikes under a new roster would undo its pardon.
        context = self._context
        struck = sorted(
            self._checks.strikes.elements(),
            key=lambda peer: (not context.rosters.may_learn(peer), peer not in context.helpers.accepted, peer),
        )
        return tuple(struck[:MAX_STRIKES])

    def _sync_strikes(self) -> None:
        """Adopt the strikes in the head's manifest. A new roster clears them, but a helper's last until it is revoked."""
        context = self._context
        checks = self._checks
        if self._roster != context.rosters.number:
            self._roster = context.rosters.number
            checks.strikes = Counter(filter(self._is_helper, checks.strikes.elements()))
            checks.forget_comparisons()
        head = self._versions.manifest(self._versions.head_id)
        published = (
            [peer for peer in head.strikes if head.roster == self._roster or self._is_helper(peer)] if head else []
        )
        if not self._leadership.leads:
            checks.strikes = Counter(published)
        elif self._versions.head.term != self._leadership.term:
            checks.strikes |= Counter(published)
        if context.rosters.founder and context.recipe.learner.members == "roster":
            revoked = [peer for peer in checks.strikes if not context.rosters.names(peer) and not self._is_helper(peer)]
            for peer in revoked:
                del checks.strikes[peer]
        context.helpers.bar({*filter(self._is_helper, checks.barred)})
        checks.strikes |= Counter(dict.fromkeys(filter(self._is_helper, context.helpers.barred), BARRED_AT))
        # A leader that has barred itself steps down only once a manifest says so.
        self._leadership.distrust(checks.barred if context.me in published else checks.barred - {context.me})

    def _is_helper(self, peer: str) -> bool:
        return peer in self._context.helpers.accepted and not self._context.rosters.may_learn(peer)

    def _show_notices(self) -> None:
        log = self._context.log
        me = self._context.me
        is_public = bool(self._context.rosters.founder)
        barred = self._checks.barred
        if me in barred or (self._checks.is_outvoted and (is_public or self._leadership.leads)):
            pardon = "The founder lifts the bar by revoking and accepting it" if self._is_helper(me) else PARDON
            fix = f"{OWN_REMEDY}. {pardon}" if is_public else OWN_REMEDY
            log.notice(OWN_NOTICE, "this machine's gradients differ from another learner's, so it may be faulty", fix)
        else:
            log.clear(OWN_NOTICE)
        others = barred - {me}
        if others and not is_public:  # Among friends, nothing clears the strikes of a member that has stopped training.
            others &= {peer for peer, info in self._peers.infos().items() if info.can_help} & self._peers.live()
        if not others:
            log.clear(NOTICE)
            return
        names = " and ".join(map(friendly_name, sorted(others)[:3]))
        if all(map(self._is_helper, others)):
            fix = "the founder should revoke it with `p2prl swarm revoke`, and look at the scores since it was accepted"
        elif is_public:
            fix = "the founder should revoke it, or pardon it with any new roster"
        else:
            fix = "check that machine's GPU and driver; if no third learner shares the steps, check the leader's too"
        log.notice(NOTICE, f"gradients of {names} failed their checks, so they are not used", fix)

    def _eligible(self) -> list[str]:
        """Rank the possible members: learners, helpers, proven peers and then new ones, each by speed and uplink."""
        context = self._context
        learner = self._context.recipe.learner
        # A resting helper is heard seldom, and one that is gone soon fails to answer a call.
        live = self._peers.live() | (self._peers.probable() & context.helpers.accepted)
        infos = {
            peer: msgspec.structs.replace(info, can_learn=True)
            for peer, info in self._peers.infos().items()
            if info.can_help and peer in live and self._may_be_member(info)
        }
        # The number of parameters is half the bytes of the bf16 weights.
        part_bytes = gradient_bytes(self._versions.max_bytes // 2, learner.part_share, learner.part_bits)
        ranked = rank(infos, context.swarm, learner.committee * part_bytes / context.recipe.step_tokens)
        honest = (
            peer
            for peer in ranked
            if not self._is_excluded(peer) and not self._context.trust.standing(peer).is_quarantined
        )
        return sorted(
            honest,
            key=lambda peer: (
                not context.rosters.may_learn(peer),
                peer not in context.helpers.accepted,
                context.trust.standing(peer).is_new,
            ),
        )

    def _may_be_member(self, info: PeerInfo) -> bool:
        context = self._context
        is_helper = info.offers_gradients and info.peer_id in context.helpers.accepted
        return is_helper or context.recipe.learner.members == "any" or context.rosters.may_learn(info.peer_id)

    def begin_step(self) -> None:
        """In a term's first step, take over what earlier leaders have published about the members."""
        self.suspicion.begin()
        if self._term == self._leadership.term:
            return
        self._term = self._leadership.term
        self._sync_strikes()
        self._checks.forget_comparisons()
        rows = learner_rows(self._versions.history())
        self._checks.num_partials |= Counter({peer: row.parts for peer, row in rows.items()})

    def may_work(self, peer: str) -> bool:
        return peer in self._membership.members and not self._is_excluded(peer) and not self.is_revoked(peer)

    def is_revoked(self, peer: str) -> bool:
        """Whether the founder or the owner no longer lets this peer compute gradients."""
        context = self._context
        is_named = context.rosters.may_learn(peer) or peer in context.helpers.accepted
        is_allowed = is_named or context.recipe.learner.members == "any"
        return peer != context.me and (not is_allowed or context.shuts_out(peer))

    def _is_excluded(self, peer: str) -> bool:
        return peer in self._checks.barred and not self.is_friend(peer)

    def _standing(self, peer: str) -> Standing:
        if self.is_friend(peer):
            return "friend"
        is_named = self._context.rosters.may_learn(peer) or peer in self._context.helpers.accepted
        return "roster" if is_named else "stranger"

    def is_friend(self, peer: str) -> bool:
        """Whether the peer may lead without a roster, so that checks need to find only faulty machines."""
        rosters = self._context.rosters
        return not rosters.founder and rosters.may_learn(peer)

    def has_matched(self, peer: str) -> bool:
        """Whether a gradient of this member has passed this leader's check."""
        return self._checks.has_matched(peer)

    async def should_check(self, unit: StepInput, peer: str, path: Path, *, is_sample: bool = False) -> bool:
        """Return whether to recompute a partial gradient. `is_sample` says that the plan has reserved time for that."""
        is_suspicious = self.suspicion.must_recompute(unit, await asyncio.to_thread(reported_ratios, path))
        is_required = is_suspicious or is_sample or not self._checks.has_matched(peer)
        return self._checks.should_check(peer, self._standing(peer), self._random.random(), is_required=is_required)

    async def verify(self, unit: StepInput, peer: str, check: Check) -> str:
        """Compute a partial gradient again, and return what is wrong with it."""
        match await check(unit):
            case protocol.Checked(_, log_ratios, looks_old):
                self.suspicion.scored(unit, log_ratios)
                if self._checks.record_staleness(peer, looks_old):
                    return "it is of the version before"
                if any(group.has_advantage for group in unit.groups):
                    self._checks.record_match(peer, self._standing(peer))
                return ""
            case protocol.BadPartials(_, faults):
                return faults[0]
            case protocol.UntrainableBatch(_, message):  # An honest member would have refused these groups too.
                return message
            case other:
                raise LearnerError(f"the trainer answered a check with {type(other).__name__}")

    def record_failure(self, peer: str, why: str) -> None:
        self._checks.record_failure(peer, self._standing(peer))
        self._context.log.blame(BadRecord(f"sent a partial gradient that can't be used: {why}", peer=peer))

    def demote(self, members: Collection[str]) -> None:
        self._membership.demote(members)

    def record_version(self, receipts: Sequence[PartReceipt], step_s: float) -> None:
        delivered = {receipt.member for receipt in receipts}
        self._membership.after_step(delivered, step_s)
        self._seats.after_step(self._membership.members, delivered, self._context.now())


def unit_of(step: StepInput, group_ids: Sequence[Hash]) -> StepInput:
    """Return a step with some of its groups."""
    positions = {group_id: position for position, group_id in enumerate(step.group_ids)}
    picked = [positions[group_id] for group_id in group_ids]
    return msgspec.structs.replace(
        step,
        groups=tuple(step.groups[position] for position in picked),
        group_ids=tuple(group_ids),
        ages=tuple(step.ages[position] for position in picked),
    )


def work_unit_of(step: StepInput, unit: GroupIds) -> WorkUnit:
    return WorkUnit(unit_number(unit), unit, unit_of(step, unit).ages, step.reward_range, mean_reward=step.mean_reward)


def unit_number(unit: GroupIds) -> int:
    """Return the number by which an offer names its work unit."""
    return int.from_bytes(codec.content_hash(b"".join(unit))[:6])


def num_tokens(group: Group) -> int:
    return sum(len(group.prompt_ids) + len(trajectory.completion.token_ids) for trajectory in group.trajectories)
