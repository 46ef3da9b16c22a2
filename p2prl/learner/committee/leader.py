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
FIRST_PARTIALS = 2  # the first partial gradients of a learner on the roster are all checked
PROBATION = 10  # the same for any other peer, and after a failed check
CHECKED_SHARE = 1 / 32  # of the other partial gradients
INITIAL_STALE_SCORE = 2  # see `is_behind`
MAX_STALE_SCORE = 5
STRUCK_SHARE = 1 / 4  # fraction checked of a member with a strike
REPEAT_WINDOW = 30  # a second failure within this many checks bars a member
BARRED_AT = 3  # strikes
NOTICE = "false_gradients"


class CommitteeMembers:
    """Chooses the members of the committee, which train instead of sampling, and which gradients to check. No I/O.

    A member stays until the next review, since starting a trainer is slow. A peer that announces a high speed and delivers
    nothing ranks below all others. A failed check is a strike. One may be chance: another machine's rounding can put a
    completion on the other side of a clipping threshold. But strikes never expire, so cheating rarely does not pay: a
    member is checked more often after the first, and barred at the third.
    """

    def __init__(self, max_members: int) -> None:
        self.members: tuple[str, ...] = ()
        self.strikes: Counter[str] = Counter()
        # Members beyond the first `_num_learning` train only if they can sample meanwhile.
        self._max_members = self._num_learning = max_members
        self.num_partials: Counter[str] = Counter()
        self._checks_since_failure: dict[str, int] = {}
        self._stale_scores: Counter[str] = Counter()
        self._idle_s: dict[str, float] = {}
        self._review_at: float | None = None

    @property
    def barred(self) -> set[str]:
        return {peer for peer, num in self.strikes.items() if num >= BARRED_AT}

    def fill(self, ranked: Sequence[str], incumbents: Collection[str], now: float) -> None:
        """Fill the committee with the best-ranked peers. Between reviews, current members (`incumbents`) have priority."""
        if self._review_at is None:
            self._review_at = now + REVIEW_S
        elif now >= self._review_at:
            self._review_at = now + REVIEW_S
            incumbents = ()
        eligible = [peer for peer in ranked if peer not in self.barred]
        eligible.sort(key=lambda peer: (peer not in incumbents, self._idle_s.get(peer, 0.0) // IDLE_S))
        self.members = tuple(eligible[: self._max_members])

    def gets_work(self, peer: str, stops_sampling: bool) -> bool:
        """Whether a peer is to learn now. `stops_sampling`: its engine would have to leave the GPU."""
        return peer not in self.barred and peer in self.members[: self._num_learning if stops_sampling else None]

    def should_check(self, peer: str, is_stranger: bool, chance: float) -> bool:
        """Count a partial gradient that is here, and return whether to compute it again.

        `chance` is a random number from 0 to 1.
        """
        self.num_partials[peer] += 1
        is_new = self.num_partials[peer] <= (PROBATION if is_stranger else FIRST_PARTIALS)
        is_suspect = self._stale_scores[peer] > 0 or self._checks_since_failure.get(peer, PROBATION) < PROBATION
        is_due = is_new or is_suspect or chance < (STRUCK_SHARE if self.strikes[peer] else CHECKED_SHARE)
        if is_due and peer in self._checks_since_failure:
            self._checks_since_failure[peer] += 1
        return is_due

    def is_doubted(self, peer: str) -> bool:
        return bool(self.strikes[peer] or self._stale_scores[peer])

    def is_behind(self, peer: str, looks_old: bool) -> bool:
        """Record a passed check, and return whether the member evidently computes with the previous version's weights.

        `looks_old`: the partial gradient fits those weights better. The first such result sets the member's stale score to
        INITIAL_STALE_SCORE. While it is positive, every partial gradient is checked and moves it up or down by 1.
        """
        score = self._stale_scores[peer]
        score = self._stale_scores[peer] = (
            min(max(score + 1, INITIAL_STALE_SCORE), MAX_STALE_SCORE) if looks_old else max(score - 1, 0)
        )
        return score == MAX_STALE_SCORE

    def sent_false_partial(self, peer: str) -> None:
        is_soon = self._checks_since_failure.get(peer, REPEAT_WINDOW) < REPEAT_WINDOW
        self.strikes[peer] = BARRED_AT if is_soon else min(self.strikes[peer] + 1, BARRED_AT)
        self._checks_since_failure[peer] = 0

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
            if leadership.leads:
                ranked = [peer for peer in self._eligible() if not self._seats.is_released(peer, self._context.now())]
                self._membership.fill(ranked, {*filter(leadership.is_in_committee, ranked)}, self._context.now())
                leadership.appoint_committee(self._membership.members)
            await asyncio.sleep(FILL_EVERY_S)

    def strikes(self) -> tuple[str, ...]:
        """Return `Manifest.strikes`, which passes strikes on to later leaders if there is a founder. Learners come first."""
        self._sync_strikes()  # old strikes that were published under a new roster would undo its pardon
        rosters = self._context.rosters
        struck = sorted(self._membership.strikes.elements(), key=lambda peer: (not rosters.may_learn(peer), peer))
        return tuple(struck[:MAX_STRIKES]) if rosters.founder else ()

    def _sync_strikes(self) -> None:
        """Adopt the strikes in the head's manifest, and show a notice of barred members. A new roster clears all strikes."""
        context = self._context
        if self._roster != context.rosters.number:
            self._roster = context.rosters.number
            self._membership.strikes.clear()
        head = self._versions.manifest(self._versions.head_id)
        if head is not None and head.roster == self._roster:
            published = Counter(head.strikes)
            self._membership.strikes = (
                self._membership.strikes | published if self._leadership.leads or not self._roster else published
            )
        self._leadership.distrust(self._membership.barred)
        if not (barred := self._membership.barred):
            context.log.clear(NOTICE)
            return
        names = " and ".join(map(friendly_name, sorted(barred)[:3]))
        fix = "the founder should revoke it, or pardon it with any new roster" if self._roster else "check that machine"
        context.log.notice(
            NOTICE, f"gradients of {names} failed their checks, so it gets no more work in the committee", fix
        )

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
        honest = (peer for peer in ranked if not self._context.trust.standing(peer).is_quarantined)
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
        rows = learner_rows(self._versions.history())
        self._membership.num_partials |= Counter({peer: row.parts for peer, row in rows.items()})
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
        return self._membership.gets_work(peer, stops_sampling=False)

    def is_friend(self, peer: str) -> bool:
        """Whether the peer could lead without anybody's leave, so that checks need to find only faulty machines."""
        rosters = self._context.rosters
        return self._context.recipe.plans_sharing and not rosters.founder and rosters.may_learn(peer)

    async def should_check(self, unit: StepInput, peer: str, path: Path, *, is_sample: bool = False) -> bool:
        """Return whether to compute a partial gradient again. `is_sample`: the step's plan has set time aside for that."""
        is_stranger = not self._context.rosters.may_learn(peer)
        is_due = self.suspicion.must_recompute(unit, await asyncio.to_thread(reported_ratios, path)) or is_sample
        if self.is_friend(peer) and not self._membership.is_doubted(peer):
            return is_due
        chance = 0.0 if is_due else self._random.random()
        return peer != self._context.me and self._membership.should_check(peer, is_stranger, chance)

    async def verify(self, step: StepInput, partial_grad: GatheredPartial, check: Check) -> str:
        """Compute a partial gradient again, and return what is wrong with it."""
        match await check(unit := with_partials(step, [partial_grad])):
            case protocol.Checked(_, log_ratios, looks_old):
                self.suspicion.scored(unit, log_ratios)
                return (
                    "it is of the version before"
                    if self._membership.is_behind(partial_grad.receipt.member, looks_old)
                    else ""
                )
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
                self._membership.sent_false_partial(peer)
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
            if step and self._membership.gets_work(peer, request.stops_drawing) and (unit := self._next_unit(peer)):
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
