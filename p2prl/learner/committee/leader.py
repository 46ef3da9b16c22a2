"""Share one version's gradient among learners: the leader assigns work units, collects partial gradients and checks some.

The committee is the peers that help the leader in this way. The roster is the founder's signed list of learners, the head
is the newest version, and a manifest is a version's signed record.

A work unit (`Lot` on the wire) is a subset of the step's groups, and a round is the work on one step. `CommitteeMembers`
and `WorkScheduler` make the decisions. Partial gradients are files, and no file is read or written on the event loop.
Downloads are limited to the largest valid size. The leader chooses which partial gradients to verify, by recomputing them,
only after it has received them.

From revision 2 on, `shared_step.py` runs the rounds, and uses only the membership and the checks from here.
"""

import asyncio
import contextlib
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

import msgspec

from p2prl.allocation.seats import Seats
from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, LearnerError, PeerError
from p2prl.groups import pools
from p2prl.leadership.rank import rank
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.checks import GradientChecks, Standing
from p2prl.learner.committee.exchange import download, reported_ratios
from p2prl.learner.committee.member import CommitteeMember, Compute
from p2prl.learner.committee.scheduler import WorkScheduler
from p2prl.peers.store import Peers
from p2prl.records import MAX_STRIKES, Group, Hash, PartReceipt
from p2prl.runtime import codec
from p2prl.runtime.identity import friendly_name
from p2prl.step_records import LearnerRow, PartFile, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import (
    BUSY,
    HELD,
    PARTIAL,
    WAIT_S,
    WORK_UNIT,
    GroupIds,
    HeldLots,
    Lot,
    LotRequest,
    PartOffer,
)
from p2prl.trainer.protocol import gradient_bytes
from p2prl.trust.suspicion import WorkerSuspicion
from p2prl.versions.chain.credit import learner_rows
from p2prl.versions.store import Versions

REVIEW_S = 300.0  # between two reviews of the membership
IDLE_S = 900.0  # a member drops in rank for each such span of rounds in which it delivered nothing
LONG_WAIT = 0.25  # if the leader waits for groups longer than this fraction of a step, one more member samples
SHORT_WAIT = 0.05  # if it waits no longer than this fraction, one more member trains
NOTICE = "false_gradients"
OWN_NOTICE = "own_gradients_differ"
OWN_REMEDY = "check this machine's GPU, its driver and any overclocking; until then, run it with --role rollout"


class CommitteeMembers:
    """Chooses the members of the committee. No I/O.

    A member stays until the next review, since starting a trainer is slow. A peer that announces a high speed and delivers
    nothing ranks below all others.
    """

    def __init__(self, max_members: int) -> None:
        self.members: tuple[str, ...] = ()
        # Members beyond the first `_num_learning` train only if they can sample meanwhile.
        self._max_members = self._num_learning = max_members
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

    def gets_work(self, peer: str, stops_sampling: bool) -> bool:
        """Whether a peer is to learn now. `stops_sampling`: its engine would have to leave the GPU."""
        return peer in self.members[: self._num_learning if stops_sampling else None]

    def demote(self, members: Collection[str]) -> None:
        """Rank members whose work unit failed or was overdue below other peers, until they deliver again."""
        for peer in members:
            self._idle_s[peer] = self._idle_s.get(peer, 0.0) + IDLE_S

    def after_step(self, delivered: Collection[str], step_s: float, waited_s: float) -> None:
        """Let one more member sample if groups were missing, and one more learn if they were waiting."""
        for peer in self.members[: self._num_learning]:
            self._idle_s[peer] = self._idle_s.get(peer, 0.0) + step_s
        for peer in delivered:
            self._idle_s.pop(peer, None)
        if waited_s > LONG_WAIT * step_s:
            self._num_learning = max(0, min(self._num_learning, len(self.members)) - 1)
        elif waited_s <= SHORT_WAIT * step_s:
            self._num_learning = min(self._max_members, self._num_learning + 1)


TICK_S = 0.2
FILL_EVERY_S = 1.0
SILENT_S = 4.0  # a member that is silent for this long loses its work units
HELD_S = 1.0  # how long a new leader waits for members to list their work units
Check = Callable[[StepInput], Awaitable[protocol.Reply]]  # compute the work unit of a partial gradient again


class GatheredPartial(msgspec.Struct, frozen=True):
    """The accepted partial gradient of a work unit, with its groups."""

    receipt: PartReceipt
    group_ids: tuple[Hash, ...]
    file: PartFile


class Committee:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        member: CommitteeMember,
        suspicion: WorkerSuspicion,
    ) -> None:
        self.suspicion = suspicion
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._member = member
        self._scheduler = WorkScheduler(context.me)
        self._membership = CommitteeMembers(context.recipe.learner.committee - 1)
        self._checks = GradientChecks(context.me)
        self._seats = Seats()
        self._step: StepInput | None = None  # while its round is open
        self._parent_id = b""
        self._term = 0  # of the last round
        self._roster = context.rosters.number  # under which the strikes were counted
        self._inherited: dict[GroupIds, str] = {}
        self._files: dict[GroupIds, Path] = {}  # of the partial gradients that count; their hashes are the names
        self._heard_at: dict[str, float] = {}
        # Seeded with a signature, so that no peer can predict the checks.
        self._random = random.Random(context.identity.sign(b"p2prl parts 1\0" + peers.boot_id))
        self._changed = asyncio.Event()
        self._pulls: list[asyncio.Task] = []
        if context.recipe.plans_sharing:
            return
        for method, handler in ((WORK_UNIT, self._on_work_request), (PARTIAL, self._on_partial), (BUSY, self._on_busy)):
            context.transport.serve(method, handler)

    # -- the leader -------------------------------------------------------------------------------------------------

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
        """Return `Manifest.strikes`, which passes strikes on to later leaders. Learners come first."""
        self._sync_strikes()  # old strikes that were published under a new roster would undo its pardon
        rosters = self._context.rosters
        struck = sorted(self._checks.strikes.elements(), key=lambda peer: (not rosters.may_learn(peer), peer))
        return tuple(struck[:MAX_STRIKES])

    def _sync_strikes(self) -> None:
        """Adopt the strikes in the head's manifest. A new roster clears all strikes."""
        context = self._context
        checks = self._checks
        if self._roster != context.rosters.number:
            self._roster = context.rosters.number
            checks.strikes.clear()
            checks.forget_comparisons()
        head = self._versions.manifest(self._versions.head_id)
        published = head.strikes if head is not None and head.roster == self._roster else ()
        if not self._leadership.leads:
            checks.strikes = Counter(published)
        elif self._versions.head.term != self._leadership.term:
            checks.strikes |= Counter(published)
        # A leader that has barred itself steps down only once a manifest says so.
        self._leadership.distrust(checks.barred if context.me in published else checks.barred - {context.me})

    def _show_notices(self) -> None:
        log = self._context.log
        me = self._context.me
        barred = self._checks.barred
        if me in barred or (self._checks.is_outvoted and (self._roster or self._leadership.leads)):
            fix = f"{OWN_REMEDY}. Any new roster of the founder lifts all bars" if self._roster else OWN_REMEDY
            log.notice(OWN_NOTICE, "this machine's gradients differ from another learner's, so it may be faulty", fix)
        else:
            log.clear(OWN_NOTICE)
        others = barred - {me}
        if others and not self._roster:  # no roster ever clears the strikes of a friend who has stopped training
            others &= {peer for peer, info in self._peers.infos().items() if info.can_help} & self._peers.live()
        if not others:
            log.clear(NOTICE)
            return
        names = " and ".join(map(friendly_name, sorted(others)[:3]))
        if self._roster:
            fix = "the founder should revoke it, or pardon it with any new roster"
        else:
            fix = "check that machine's GPU and driver; if no third learner shares the steps, check the leader's too"
        log.notice(NOTICE, f"gradients of {names} failed their checks, so they are not used", fix)

    def _eligible(self) -> list[str]:
        """Return the peers that may be members: the roster, proven peers, new ones; each by speed and uplink."""
        context = self._context
        learner = self._context.recipe.learner
        live = self._peers.live()
        speeds = self._scheduler.speeds()
        infos = {
            peer: msgspec.structs.replace(info, can_learn=True, learn_speed=speeds.get(peer, info.learn_speed))
            for peer, info in self._peers.infos().items()
            if info.can_help and peer in live and (learner.members == "any" or context.rosters.may_learn(peer))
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
            honest, key=lambda peer: (not context.rosters.may_learn(peer), self._context.trust.standing(peer).is_new)
        )

    async def inherit(self, batch: tuple[Hash, ...], waiting: Callable[[], Collection[Hash]]) -> tuple[Hash, ...]:
        """Return the batch; in a term's first step, with the work units that members have from the last leader.

        Only peers that may lead are asked: otherwise an untrusted peer could choose what is trained on.
        """
        context = self._context
        leadership = self._leadership
        if not batch or not context.offers_to_help or self._term == leadership.term:
            return batch
        self._term = leadership.term
        self._inherited = {}
        self._sync_strikes()
        self._checks.forget_comparisons()
        rows = learner_rows(self._versions.history())
        self._checks.num_partials |= Counter({peer: row.parts for peer, row in rows.items()})
        if context.recipe.plans_sharing:
            return batch
        peers = [
            peer for peer in self._eligible() if leadership.is_in_committee(peer) and context.rosters.may_learn(peer)
        ]
        units_by_peer = [self._member.held(self._versions.head_id), *await asyncio.gather(*map(self._held_by, peers))]
        free = {*waiting()}
        taken = list[Hash]()
        for peer, units in zip((context.me, *peers), units_by_peer, strict=True):
            self._scheduler.expect(peer, rows.get(peer, LearnerRow()).tokens_per_s)
            for unit in units:
                # All its groups are still free, and they fit into the batch.
                if 0 < len(unit) == len(free & {*unit}) <= context.recipe.learner.max_groups - len(taken):
                    self._inherited[unit] = peer
                    self._heard_at[peer] = context.now()
                    free = free - {*unit}
                    taken = [*taken, *unit]
        return tuple(dict.fromkeys((*taken, *batch)))[: max(len(batch), len(taken))]

    async def _held_by(self, peer: str) -> tuple[GroupIds, ...]:
        body = codec.encode(LotRequest(self._versions.head_id))
        try:
            return codec.decode(await self._context.transport.call(peer, HELD, body, timeout_s=HELD_S), HeldLots).lots
        except PeerError as error:
            self._context.log.blame(error, peer)
            return ()

    async def gather(self, step: StepInput, compute: Compute, check: Check) -> tuple[GatheredPartial, ...]:
        """Return a step's partial gradients, without those of members that failed a check; () if the round was aborted."""
        sizes = dict(zip(step.group_ids, map(num_tokens, step.groups), strict=True))
        self._scheduler.begin(sizes, self._inherited, self._context.now())
        self._step = step
        self._parent_id = self._versions.head_id
        self._inherited = {}
        self._files = {}
        self._pulls = []
        try:
            if not await self._work(step, compute):
                return ()
        finally:
            self._step = None
            await end_tasks(self._pulls)
        if num := sum(work.is_inherited for work in self._scheduler.units.values()):
            self._context.log.info("took over work units of the last leader", lots=num)
        self.suspicion.begin()
        partial_grads = [
            await self._gathered(unit_of(step, unit), work.done_by) for unit, work in self._scheduler.units.items()
        ]
        faults = {
            n: await self.verify(step, partial_grad, check)
            for n, partial_grad in enumerate(partial_grads)
            if partial_grad.receipt.checked
        }
        return self.refuse(partial_grads, {number: why for number, why in faults.items() if why})

    async def _work(self, step: StepInput, compute: Compute) -> bool:
        """Compute work units until all partial gradients are here; return False if the step can't be made."""
        me = self._context.me
        self._wake()
        while not self._scheduler.is_over:
            if self._versions.head_id != self._parent_id or not self._leadership.leads:
                return False
            if not (unit := self._next_unit(me)):
                await self._wait()
            elif path := await self._member.gradient_file(self._parent_id, unit_of(step, unit), compute):
                self._scheduler.offer(me, unit, self._context.now())
                self._arrived(me, unit, path)
            else:
                return False
        return True

    async def _gathered(self, unit: StepInput, peer: str) -> GatheredPartial:
        path = self._files[unit.group_ids]
        size = len(unit.groups)
        checked = await self.should_check(unit, peer, path)
        receipt = PartReceipt(peer, bytes.fromhex(path.name), size, self._scheduler.speeds().get(peer, 0), checked)
        return GatheredPartial(receipt, unit.group_ids, PartFile(str(path), size))

    def may_work(self, peer: str) -> bool:
        return self._membership.gets_work(peer, stops_sampling=False) and not self._is_excluded(peer)

    def _is_excluded(self, peer: str) -> bool:
        return peer in self._checks.barred and not self.is_friend(peer)

    def _standing(self, peer: str) -> Standing:
        if self.is_friend(peer):
            return "friend"
        return "roster" if self._context.rosters.may_learn(peer) else "stranger"

    def is_friend(self, peer: str) -> bool:
        """Whether the peer could lead without anybody's leave, so that checks need to find only faulty machines."""
        rosters = self._context.rosters
        return self._context.recipe.plans_sharing and not rosters.founder and rosters.may_learn(peer)

    async def should_check(self, unit: StepInput, peer: str, path: Path, *, is_sample: bool = False) -> bool:
        """Return whether to compute a partial gradient again. `is_sample`: the step's plan has set time aside for that."""
        is_suspicious = self.suspicion.must_recompute(unit, await asyncio.to_thread(reported_ratios, path))
        is_required = is_suspicious or is_sample or not self._checks.has_matched(peer)
        return peer != self._context.me and self._checks.should_check(
            peer, self._standing(peer), self._random.random(), is_required=is_required
        )

    async def verify(self, step: StepInput, partial_grad: GatheredPartial, check: Check) -> str:
        """Compute a partial gradient again, and return what is wrong with it."""
        match await check(unit := with_partials(step, [partial_grad])):
            case protocol.Checked(_, log_ratios, looks_old):
                self.suspicion.scored(unit, log_ratios)
                peer = partial_grad.receipt.member
                if self._checks.record_staleness(peer, looks_old):
                    return "it is of the version before"
                if any(group.has_advantage for group in unit.groups):
                    self._checks.record_match(peer, self._standing(peer))
                return ""
            case protocol.BadPartials(_, faults):
                return faults[0]
            case protocol.UntrainableBatch(_, message):  # an honest member would have found so too
                return message
            case other:
                raise LearnerError(f"the learner answered a check with {type(other).__name__}")

    def refuse(self, partial_grads: Sequence[GatheredPartial], faults: dict[int, str]) -> tuple[GatheredPartial, ...]:
        """Blame the members whose partial gradients are at fault, and return the partial gradients of the others."""
        faulty = {partial_grads[number].receipt.member: why for number, why in faults.items()}
        for peer, why in faulty.items():
            if peer != self._context.me:
                self._checks.record_failure(peer, self._standing(peer))
                self._context.log.blame(BadRecord(f"sent a partial gradient that can't be used: {why}", peer=peer))
        return tuple(partial_grad for partial_grad in partial_grads if partial_grad.receipt.member not in faulty)

    def demote(self, members: Collection[str]) -> None:
        self._membership.demote(members)

    def published(self, partial_grads: Sequence[PartReceipt], step_s: float, waited_s: float) -> None:
        """Note a new version, and send the waiting members to fetch it."""
        delivered = {partial_grad.member for partial_grad in partial_grads}
        self._membership.after_step(delivered, step_s, waited_s)
        if self._context.recipe.plans_sharing:
            self._seats.after_step(self._membership.members, delivered, self._context.now())
        self._wake()

    def _wake(self) -> None:
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()

    async def _wait(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TICK_S):
                await self._changed.wait()

    def _next_unit(self, peer: str) -> GroupIds:
        now = self._heard_at[peer] = self._context.now()
        for other in sorted(self._scheduler.busy()):
            if now - self._heard_at.get(other, -math.inf) > SILENT_S + self._leadership.lag_s:
                self._scheduler.drop(other)
        return self._scheduler.ask(peer, now)

    def _arrived(self, peer: str, unit: GroupIds, path: Path) -> None:
        if self._scheduler.arrive(peer, unit, self._context.now()):
            self._files[unit] = path
            self._wake()

    # -- calls of members -------------------------------------------------------------------------------------------

    async def _on_busy(self, peer: str, body: bytes = b"") -> bytes:
        self._peers.heard(peer)
        if peer in self._heard_at:
            self._heard_at[peer] = self._context.now()
        return b""

    async def _on_work_request(self, peer: str, body: bytes) -> bytes:
        """Answer with work, or after WAIT_S without."""
        request = codec.decode(body, LotRequest)
        ends_at = self._context.now() + WAIT_S
        await self._on_busy(peer)
        if self._membership.gets_work(peer, request.stops_drawing):
            self._scheduler.expect(peer)
            self._scheduler.wants_work(peer)
        while (
            self._leadership.leads and peer in self._membership.members and request.parent_id == self._versions.head_id
        ):
            step = self._step if request.parent_id == self._parent_id else None
            if (
                step
                and self.may_work(peer)
                and self._membership.gets_work(peer, request.stops_drawing)
                and (unit := self._next_unit(peer))
            ):
                return codec.encode(lot_of(step, unit))
            if self._context.now() >= ends_at:
                break
            await self._wait()
        return codec.encode(Lot())

    async def _on_partial(self, peer: str, body: bytes) -> bytes:
        offer = codec.decode(body, PartOffer)
        await self._on_busy(peer)
        if self._step is None or offer.parent_id != self._parent_id or peer not in self._scheduler.busy():
            return b""  # too late
        unit = next((unit for unit in self._scheduler.units if unit_number(unit) == offer.number), ())
        if not offer.num_bytes:
            self._scheduler.drop(peer)
        elif self._scheduler.offer(peer, unit, self._context.now()):
            pull = self._pull(peer, unit, offer.part_hash)
            self._pulls.append(asyncio.create_task(pull, name=f"pull a partial gradient from {peer}"))
        return b""

    async def _pull(self, peer: str, unit: GroupIds, part_hash: Hash) -> None:
        try:
            self._arrived(peer, unit, await download(self._context, self._versions, [peer], self._parent_id, part_hash))
        except PeerError as error:
            self._context.log.blame(error, peer)
            self._scheduler.drop(peer)


def with_partials(step: StepInput, partial_grads: Sequence[GatheredPartial]) -> StepInput:
    """Return the step of these partial gradients, with its groups in their order."""
    picked = [group_id for partial_grad in partial_grads for group_id in partial_grad.group_ids]
    return msgspec.structs.replace(
        unit_of(step, picked), parts=tuple(partial_grad.file for partial_grad in partial_grads)
    )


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


def lot_of(step: StepInput, unit: GroupIds) -> Lot:
    return Lot(unit_number(unit), unit, unit_of(step, unit).ages, step.reward_range, pools.packed(unit, step.kept))


def unit_number(unit: GroupIds) -> int:
    """Return the number of a work unit, which is the same under every leader."""
    return int.from_bytes(codec.content_hash(b"".join(unit))[:6])


def num_tokens(group: Group) -> int:
    return sum(len(group.prompt_ids) + len(trajectory.completion.token_ids) for trajectory in group.trajectories)
