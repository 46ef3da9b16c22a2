"""Make the leader's steps: alone, or with the members where that pays.

`allocation` plans a step, and `Round` hands out its work units. The leader begins its own unit at once, while the parent
version is still on its way to the members. Whenever its trainer is free, it adds the gradients that have arrived.

A step is made of its whole batch or not at all: the groups of a gradient that is refused are computed again.
"""

import asyncio
import contextlib
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from p2prl.allocation import gradients
from p2prl.allocation.controller import Controller
from p2prl.allocation.timings import MAX_LEARNERS, Claim
from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import LearnerError, PeerError
from p2prl.groups.rewards import gives_gradient
from p2prl.leadership.store import Leadership
from p2prl.learner.committee.exchange import download
from p2prl.learner.committee.leader import (
    Check,
    Committee,
    num_tokens,
    unit_number,
    unit_of,
    work_unit_of,
)
from p2prl.learner.committee.round import Round, Unit
from p2prl.learner.trainer_client import TrainerClient
from p2prl.learning_signal import EqualRewards
from p2prl.peers.store import Peers
from p2prl.planning.machine import usual_gradient_bytes
from p2prl.records import Hash, PartReceipt, Version
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.step_records import PartFile, StepInput, timed_tokens
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import (
    BUSY,
    PARTIAL,
    WAIT_S,
    WORK_UNIT,
    GroupIds,
    PartOffer,
    WorkUnit,
    WorkUnitRequest,
)
from p2prl.versions.store import Versions

TICK_S = 0.2
SILENT_S = 4.0  # A member that is silent for this long loses its work unit.
SAMPLE_EVERY = 32  # Once in this many shared steps, the leader recomputes one group of one friend.
MAX_NORM_RATIO = 4.0  # A gradient is recomputed if it is this many times as large as any recent verified one.
NORM_HISTORY = 32
LOAD_TIME_HISTORY = 64  # A member's latency in loading a version is measured for this many recent versions.
# This makes the optimiser step. Its flag is `Train.is_summed`.
Apply = Callable[[StepInput, bool], Awaitable[protocol.Reply]]
Outcome = tuple[StepInput, tuple[PartReceipt, ...], protocol.Reply | None]


@dataclass
class _Gathering:
    """The state of a shared step while the leader collects its partial gradients."""

    step: StepInput
    round: Round
    sampled: set[str]  # The next gradient of these members is checked.
    pulls: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    arrived: deque[tuple[str, GroupIds, Path]] = field(default_factory=deque)
    added: dict[GroupIds, PartReceipt] = field(default_factory=dict)
    # Each file is deleted after its use, so a second offer of the same hash is refused.
    offered: set[Hash] = field(default_factory=set)


@dataclass
class _Contact:
    parent_id: Hash  # The member's trainer held this version at its last request.
    asked_at: float
    heard_at: float


def gradient_work(step: StepInput, equal_rewards: EqualRewards) -> dict[Hash, float]:
    """Return the work for each group that has a gradient, in tokens. The others cost nothing, and stay with the leader."""
    groups = zip(step.group_ids, step.groups, strict=True)
    return {name: max(1, num_tokens(group)) for name, group in groups if gives_gradient(group, step, equal_rewards)}


class SharedSteps:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        committee: Committee,
        controller: Controller,
        parent: Callable[[], Version],
    ) -> None:
        """`parent` returns the version that a step must start from, which may not be published yet."""
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._committee = committee
        self._parent = parent
        self._controller = controller
        self._timings = controller.timings
        self._is_forced = gradients.FORCE_SHARING in os.environ
        self.alone_s = 0.0  # The last step took this long without members, or would have.
        self._contacts = BoundedDict[str, _Contact](MAX_LEARNERS)
        self._made_at = BoundedDict[Version, float](LOAD_TIME_HISTORY)
        self._last_began_at = -math.inf
        # Each verified norm is divided by the square root of its number of groups.
        self._norms = deque[float](maxlen=NORM_HISTORY)
        self._taken_over = BoundedDict[str, Unit](MAX_LEARNERS)
        self._sampled_at = BoundedDict[str, float](MAX_LEARNERS)
        self._num_unsampled = 0  # This many shared steps have passed since the last spot check.
        self._open: _Gathering | None = None
        self._changed = asyncio.Event()
        for method, handler in ((WORK_UNIT, self._on_work_request), (PARTIAL, self._on_partial), (BUSY, self._on_busy)):
            context.transport.serve(method, handler)

    async def make(self, step: StepInput, trainer: TrainerClient, check: Check, apply: Apply) -> Outcome:
        """Return the step as made, its receipts, and the trainer's last reply: None if the step is no longer wanted."""
        now = self._context.now
        began_at = now()
        waited_s = began_at - self._made_at.get(step.parent, began_at)
        sizes = gradient_work(step, trainer.equal_rewards)
        self._committee.begin_step()
        plan = self._plan(sizes, waited_s) if sizes else None
        self._last_began_at = began_at
        added: dict[GroupIds, PartReceipt] = {}
        idle = tuple(group_id for group_id in step.group_ids if group_id not in sizes)
        if plan is not None:
            gathering = _Gathering(
                step, Round(self._context.me, plan, sizes, self._timings, began_at), set(plan.sampled)
            )
            if failure := await self._gather(gathering, idle, trainer, check):
                return failure
            added = gathering.added
            step = unit_of(step, [group for unit in added for group in unit])
        summed_at = now()
        reply = await apply(step, plan is not None)
        if not isinstance(reply, protocol.Trained):
            return step, (), reply
        self._made_at[reply.report.version] = now()
        # A learner's speed counts completions' tokens only, like that of a lone step, with which it is compared.
        counted = reply.report.num_tokens / max(1, sum(map(num_tokens, step.groups)))
        receipts = tuple(
            replace(each, speed=math.ceil(counted / self._timings.token_s(each.member)) * (unit != idle))
            for unit, each in added.items()
        )
        took_s = now() - began_at
        if plan is not None:
            self._timings.record_optimiser_time(sum(sizes.values()), now() - summed_at)
        elif sizes and timed_tokens(reply.report.metrics, reply.report.num_tokens):
            self._timings.record_lone_step(sum(sizes.values()), took_s)
        if plan is not None and not any(receipt.checked for receipt in receipts):
            self._timings.record_overrun(took_s - plan.summed_s)
        self._timings.after_step({receipt.member for receipt in receipts})
        self._controller.resize_batch([*sizes.values()], [group.worker for group in step.groups], self._claims())
        self.alone_s = took_s if plan is None else self._timings.alone_token_s * sum(sizes.values())
        return step, receipts, reply

    def _plan(self, sizes: Mapping[Hash, float], waited_s: float) -> gradients.Plan | None:
        me = self._context.me
        if (plan := self._controller.plan_step(sizes, self._claims(), waited_s, is_forced=self._is_forced)) is None:
            return None
        self._num_unsampled += 1
        friends = [peer for peer in plan.learners if peer != me and self._committee.is_friend(peer)]
        sampled = {peer for peer in friends if not self._committee.has_matched(peer)}
        if self._num_unsampled >= SAMPLE_EVERY and friends:
            self._num_unsampled = 0
            due = min(friends, key=lambda peer: self._sampled_at.get(peer, -math.inf))
            self._sampled_at[due] = self._context.now()
            sampled.add(due)
        return gradients.with_samples(plan, sizes, me, sampled) if sampled else plan

    def _claims(self) -> dict[str, Claim]:
        """Return the announced times of the members that have lately asked for work, whose trainers are thus running."""
        context = self._context
        since = min(self._last_began_at, context.now() - SILENT_S)
        head = self._versions.manifest(self._versions.head_id)
        load_s = head.contents[0].content_bytes / (context.transport.uplink or math.inf) if head else 0.0
        # The number of parameters is half the bytes of the bf16 weights.
        num_bytes = usual_gradient_bytes(context.recipe, self._versions.max_bytes // 2)
        infos = self._peers.infos()
        return {
            peer: Claim(
                slowness=context.measures.planned_speed / (infos[peer].planned_speed or math.inf),
                load_s=load_s,
                send_s=num_bytes / (infos[peer].uplink or context.transport.uplink or math.inf),
            )
            for peer, contact in self._contacts.items()
            if contact.asked_at >= since and peer in infos and self._committee.may_work(peer)
        }

    async def _gather(
        self, gathering: _Gathering, idle: GroupIds, trainer: TrainerClient, check: Check
    ) -> Outcome | None:
        """Sum the gradients of all groups in the trainer. Return an outcome only if the step can't be made."""
        step = gathering.step
        self._open = gathering
        self._wake()
        try:
            if idle and not isinstance(reply := await self._add_own(gathering, idle, trainer), protocol.Added):
                return unit_of(step, idle), (), reply
            while gathering.arrived or not gathering.round.is_over:
                if self._parent() != step.parent or not self._leadership.leads:
                    return step, (), None
                self._drop_silent(gathering.round)
                if gathering.arrived:
                    peer, unit, path = gathering.arrived.popleft()
                    await self._add_arrival(gathering, peer, unit, path, trainer, check)
                    # The file is usually deleted before it has reached the disk.
                    await asyncio.to_thread(path.unlink, missing_ok=True)
                elif unit := gathering.round.assign(self._context.me, self._context.now()):
                    reply = await self._add_own(gathering, unit, trainer)
                    if not isinstance(reply, protocol.Added):
                        return unit_of(step, unit), (), reply
                    gathering.round.record_offer(self._context.me, self._context.now())
                    gathering.round.record_arrival(self._context.me, self._context.now())
                else:
                    await self._wait()
        finally:
            self._open = None
            self._taken_over.update(gathering.round.taken_over)
            self._committee.demote({*gathering.round.dropped, *gathering.round.taken_over})
            await end_tasks(gathering.pulls.values())
        return None

    def _drop_silent(self, current: Round) -> None:
        deadline = self._context.now() - SILENT_S - self._leadership.lag_s
        for peer, contact in self._contacts.items():
            if peer in current.units and (contact.heard_at < deadline or self._committee.is_revoked(peer)):
                current.drop(peer)

    async def _add_own(self, gathering: _Gathering, unit: GroupIds, trainer: TrainerClient) -> protocol.Reply:
        context = self._context
        reply = await trainer.request(
            lambda number: protocol.Add(number, unit_of(gathering.step, unit), not gathering.added)
        )
        if isinstance(reply, protocol.Added):
            gathering.added[unit] = PartReceipt(context.me, codec.ZERO_HASH, len(unit))
            self._record_verified_norm(reply.norm, len(unit))
        return reply

    async def _add_arrival(
        self, gathering: _Gathering, peer: str, group_ids: GroupIds, path: Path, trainer: TrainerClient, check: Check
    ) -> None:
        """Add a member's gradient or refuse it. A large norm is no fault, but a reason to compute the gradient again."""
        if self._committee.is_revoked(peer):
            gathering.round.drop(peer, group_ids)
            return
        size = len(group_ids)
        unit = replace(unit_of(gathering.step, group_ids), parts=(PartFile(str(path), size),))

        async def add(max_norm: float) -> protocol.Reply:
            began_at = self._context.now()
            reply = await trainer.request(lambda number: protocol.Add(number, unit, not gathering.added, max_norm))
            self._timings.record_add_time(self._context.now() - began_at)
            return reply

        max_norm = MAX_NORM_RATIO * max(self._norms, default=0.0) * math.sqrt(size)
        is_due = await self._committee.should_check(unit, peer, path, is_sample=peer in gathering.sampled)
        gathering.sampled.discard(peer)
        reply = None if is_due else await add(max_norm)
        is_checked = is_due or (isinstance(reply, protocol.Added) and reply.norm > max_norm)
        if is_checked:
            fault = await self._committee.verify(unit, peer, check)
            reply = protocol.BadPartials(0, {0: fault}) if fault else await add(math.inf)
        match reply:
            case protocol.Added(_, norm):
                gathering.added[group_ids] = PartReceipt(peer, bytes.fromhex(path.name), size, checked=is_checked)
                if is_checked:
                    self._record_verified_norm(norm, size)
            case protocol.BadPartials(_, found):
                self._committee.record_failure(peer, found[0])
                gathering.round.drop(peer, group_ids)
            case _:  # The sum may be partly changed, so the step can't go on.
                self._timings.record_failure(peer)
                raise LearnerError(f"a member's gradient can't be added: {reply}")

    def _record_verified_norm(self, norm: float, num_groups: int) -> None:
        if 0 < norm < math.inf:
            self._norms.append(norm / math.sqrt(num_groups))

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), TICK_S)

    # -- calls of members -------------------------------------------------------------------------------------------

    def _open_on(self, parent_id: Hash) -> _Gathering | None:
        """Return the step under way, if it starts from this manifest."""
        is_published = self._open is not None and self._open.step.parent == self._versions.head
        return self._open if is_published and parent_id == self._versions.head_id else None

    async def _on_busy(self, peer: str, body: bytes = b"") -> bytes:
        self._peers.heard(peer)
        if peer in self._contacts:
            self._contacts[peer].heard_at = self._context.now()
        return b""

    async def _on_work_request(self, peer: str, body: bytes) -> bytes:
        """Reply with a work unit, or with an empty one if there is none within WAIT_S."""
        now = self._context.now
        parent_id = codec.decode(body, WorkUnitRequest).parent_id
        ends_at = now() + WAIT_S
        self._peers.heard(peer)
        while self._leadership.leads and self._committee.may_work(peer):
            self._record_request(peer, parent_id)
            if (gathering := self._open_on(parent_id)) and (unit := gathering.round.assign(peer, now())):
                return codec.encode(work_unit_of(gathering.step, unit))
            if parent_id != self._versions.head_id or now() >= ends_at:
                break
            await self._wait()
        head_id = self._versions.head_id  # Only learners hear every lease, so a helper would hear of it seconds later.
        return codec.encode(WorkUnit(head_id=head_id if self._leadership.leads and parent_id != head_id else None))

    def _record_request(self, peer: str, parent_id: Hash) -> None:
        """Record a member's latency in loading a version. Members ask in lone steps too, so this needs no trial."""
        now = self._context.now()
        if peer in self._contacts and self._contacts[peer].parent_id != parent_id:
            manifest = self._versions.manifest(parent_id)
            if manifest is not None and manifest.version in self._made_at:
                self._timings.record_load_time(peer, now - self._made_at[manifest.version])
        self._contacts[peer] = _Contact(parent_id, now, now)

    async def _on_partial(self, peer: str, body: bytes) -> bytes:
        offer = codec.decode(body, PartOffer)
        await self._on_busy(peer)
        if (late := self._taken_over.pop(peer, None)) and unit_number(late.group_ids) == offer.number:
            self._timings.record_compute_time(peer, late.num_tokens, self._context.now() - late.begun_at)
        gathering = self._open_on(offer.parent_id)
        unit = gathering.round.units.get(peer) if gathering else None
        if not gathering or not unit or unit.offered_at is not None or unit_number(unit.group_ids) != offer.number:
            return b""  # The offer came too late.
        if offer.num_bytes and offer.part_hash not in gathering.offered:
            gathering.offered.add(offer.part_hash)
            gathering.round.record_offer(peer, self._context.now())
            pull = self._pull(gathering, peer, offer)
            gathering.pulls[peer] = asyncio.create_task(pull, name=f"pull a partial gradient from {peer}")
        else:
            gathering.round.drop(peer)
        return b""

    async def _pull(self, gathering: _Gathering, peer: str, offer: PartOffer) -> None:
        try:
            path = await download(self._context, self._versions, peer, offer.parent_id, offer.part_hash)
        except PeerError as error:
            self._context.log.blame(error, peer)
            gathering.round.drop(peer)
            return
        if unit := gathering.round.units.get(peer):  # The leader may have taken the unit over meanwhile.
            gathering.round.record_arrival(peer, self._context.now())
            gathering.arrived.append((peer, unit.group_ids, path))
            self._wake()
