"""Trains and publishes versions while this node leads; stands by, or computes gradients for the leader, while it does not.

The lease is the leader's heartbeat, which names the head. Before a step, screening replaces groups without a gradient by
surplus ones, and audits check that groups were really sampled from the policy. A committee of other learners may share the
gradient's computation.

A group is in one manifest of a chain. While `publisher.py` turns a step into a version, the trainer goes on with the
next step, which is discarded if its parent does not become the head. A group that makes steps fail is found and refused.
Its worker is blamed only if the trainer failed on its data, and not for lack of memory or disk space.
"""

import asyncio
import contextlib
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import msgspec

from p2prl.allocation import bottleneck, shifts
from p2prl.allocation.controller import Controller
from p2prl.allocation.screening import Selection
from p2prl.allocation.shifts import Need, Shifts
from p2prl.allocation.supply import SUPPLY_HISTORY
from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.errors import LearnerError, OutOfMemory, P2prlError
from p2prl.evaluation.loops.recovery import CollapseRecovery, Restoration
from p2prl.groups import rewards
from p2prl.groups.outcomes import QUEUE_S
from p2prl.groups.store import Groups, reward_mean
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.store import Leadership
from p2prl.learner.archive import Archive
from p2prl.learner.audit_queue import AuditQueue
from p2prl.learner.audits import DelegatedAudits
from p2prl.learner.batch import SHORT_NOTICE, BatchBuilder
from p2prl.learner.committee.leader import Committee
from p2prl.learner.committee.member import CommitteeMember
from p2prl.learner.committee.shared_step import Outcome, SharedSteps
from p2prl.learner.engine_check import EngineCheck
from p2prl.learner.exploring import Exploring
from p2prl.learner.handover import Handover
from p2prl.learner.load import LeaderLoad
from p2prl.learner.oversized import OversizedGroups
from p2prl.learner.publisher import MadeStep, Publisher
from p2prl.learner.reward_vetting import RewardVetting
from p2prl.learner.staleness import split_staleness
from p2prl.learner.standby import Standby
from p2prl.learner.step_metrics import reward_metrics, rollout_metrics
from p2prl.learner.suspects import Suspects
from p2prl.learner.trainer_client import TrainerClient
from p2prl.learner.warm_start import WarmStart
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.peers.store import Peers
from p2prl.records import Group, Hash, PartReceipt
from p2prl.runtime import codec
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.text import quote
from p2prl.step_records import (
    AUTOMATIC_RATE,
    RESTORED_STEP,
    DeltaBase,
    RewardLevels,
    StepInput,
    StepReport,
    timed_tokens,
)
from p2prl.trainer import protocol
from p2prl.versions.chain.manifest import TrainedGroup
from p2prl.versions.store import Versions
from p2prl.versions.sync.weights import WeightsFetcher

PROGRESS_LOG_INTERVAL_S = 60.0
POLL_S = 0.1
SEARCH_POLLS = 8
MAX_SEARCH_POLL_S = 2.0
SKIPPED_NOTICE = "steps_skipped"
MIN_S = 1e-3
SMALL_VERSION_BYTES = 250e6  # Such a version, usually an adapter, is published in about a second.
# A publication is awaited for this share of a step's time, which keeps the next batch fresher.
PUBLISH_WAIT_SHARE = 0.01
Failure = P2prlError | protocol.UntrainableBatch


class LearnerLoop:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        weights: WeightsFetcher,
        leadership: Leadership,
        groups: Groups,
        verdicts: Verdicts,
        committee: Committee,
        member: CommitteeMember,
        standby: Standby,
        trainer: TrainerClient,
        threads: int,
        gpu_lock: GpuLock,
        load: LeaderLoad,
        peers: Peers,
        recovery: CollapseRecovery,
        warm_start: WarmStart,
    ) -> None:
        self._warm_start = warm_start
        self._recovery = recovery
        self._context = context
        self._load = load
        self._progress_due_at = 0.0
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._verdicts = verdicts
        self._trainer = trainer
        self._committee = committee
        self._member = member
        self._standby = standby
        self._gpu_lock = gpu_lock
        self._suspects = Suspects()
        self._exploring = Exploring(context)
        self._last_failure: type[Failure] = P2prlError
        self._oversized = OversizedGroups(context, groups.prompts, verdicts, leadership.knows_larger_gpu)
        self._vetting = RewardVetting(context, groups, verdicts)
        self._engines = EngineCheck()
        self._archive = Archive(context)
        self._controller = Controller(
            context.recipe,
            context.me,
            leadership.delays,
            may_pay=context.trust.rewards.may_call_judge,
            is_stranger=lambda worker: context.trust.standing(worker).is_stranger,
        )
        self._audits = DelegatedAudits(context, versions, leadership, groups, member, gpu_lock)
        self.audit_queue = AuditQueue(context, versions, weights, groups, verdicts)
        publisher = self._publisher = Publisher(
            context, versions, weights, leadership, groups, committee.strikes, self._oversized, threads
        )
        self.shifts = Shifts()
        self._batches = BatchBuilder(
            context,
            versions,
            groups,
            self.audit_queue,
            self._controller,
            lambda: publisher.pending,
            self.shifts.is_on_duty,
        )
        self._shared = (
            SharedSteps(context, peers, versions, leadership, committee, self._controller, lambda: self._batches.parent)
            if context.recipe.plans_sharing
            else None
        )
        self._checkpoints = standby.checkpoints
        self.handover = Handover(
            context, peers, versions, leadership, lambda: trainer.loaded_id if trainer.alive else None
        )
        self.last: dict[str, float] = {}  # These are the metrics of this node's last published step.

    async def run(self) -> None:
        """Train, or stand by, until the node is paused by its user's limits."""
        try:
            await self._run()
        except Exception as error:
            self._context.fitness.failed("train", str(error))
            raise
        finally:
            await self._publisher.stop()
            await self._checkpoints.stop()

    @property
    def is_drained(self) -> bool:
        """Whether a stop now would lose neither a step that is made, nor many steps' optimiser state."""
        owes_checkpoint = self._checkpoints.is_owed and self._trainer.alive
        return self._publisher.pending is None and not self._checkpoints.is_saving and not owes_checkpoint

    def need(self) -> Need:
        """Return what this leader lacks of its workers."""
        supply = self._controller.supply
        now = self._context.now()
        return Need(
            is_short=bottleneck.lacks_rollouts(self.last) or supply.is_overdue(now),
            is_stretched=self._controller.is_stretched(self._leadership.quota()) and not supply.has_reserve,
            new_slots=self._controller.batch_size / NEWCOMER_ONE_IN,
            waiting=self._batches.waiting_of_new_keys(),
            is_new=lambda peer: self._context.trust.standing(peer).is_restricted,
            # The first cycle includes the start of the engines, and weighs on the diagnosis while it is remembered.
            # A longer wait than any start means that the workers on duty deliver nothing.
            is_starting=supply.num_cycles <= SUPPLY_HISTORY and supply.waited_s(now) < shifts.START_S,
        )

    async def _run(self) -> None:
        context = self._context
        leadership = self._leadership
        leadership.set_candidate(False)
        self._versions.settle()  # Save the newest versions again, in case of an earlier crash.
        leadership.set_candidate(leadership.leads and self._trainer.alive)  # One failed step does not end a term.
        self._trainer.forget_weights()  # After a failure, the trainer's state is unknown.
        self._interrupt()
        while context.pause.current is None or leadership.leads:
            if context.pause.reason or not leadership.leads:
                self._interrupt()
                self._recovery.forget()
                context.log.clear(SHORT_NOTICE)
            if not context.fitness.num_setbacks and not leadership.leads:
                context.log.clear(SKIPPED_NOTICE)
            self._oversized.expire_notice()
            await self._publisher.wait(0 if leadership.leads else None)
            if context.pause.draining and self._checkpoints.is_owed and self._trainer.alive:
                await self._checkpoint_before_stop()
            helps = context.agrees_to_help and leadership.is_in_committee(context.me)
            if not (helps or leadership.stands_by()):
                # Every candidate must be able to lead: it starts its trainer when it wins.
                leadership.set_candidate(context.can_learn)
                if self._trainer.alive and not leadership.leads:
                    await self._checkpoints.finish()
                    await self._trainer.stop()
                await asyncio.sleep(POLL_S * 5)
                continue
            await self._prepare_trainer()
            if (loaded_id := self._trainer.loaded_id) is None or loaded_id != self._versions.head_id:
                if helps and loaded_id is not None:
                    self._member.report_late(loaded_id)
                continue  # The head moved while the trainer was loading it.
            if context.pause.reason or self._batches.is_finished:
                await asyncio.sleep(POLL_S)
            elif leadership.leads and self.handover.is_due:
                await self._hand_over()
            elif leadership.leads:
                try:
                    await self._step_when_full()
                except OutOfMemory as error:
                    self._oversized.memory_ran_out()
                    self._trainer.forget_weights()  # The step may have failed while its weights were written.
                    self._count_failure(error)
            elif not (helps and await self._member.help(loaded_id, self._versions.head, self._compute)):
                if loaded_id == self._versions.head_id:
                    await self._audits.help(self._request_audit)
                await asyncio.sleep(POLL_S)

    def _interrupt(self) -> None:
        """Note that this node makes no steps for now. As part of a step, that time would prolong its engine's rest."""
        self._controller.supply.interrupt()
        self._load.interrupt()

    async def _hand_over(self) -> None:
        await self._publisher.wait()
        if self.handover.is_due and self._trainer.holds_head:
            await self.handover.complete()
            self._interrupt()

    async def _checkpoint_before_stop(self) -> None:
        await self._publisher.wait()
        await self._prepare_trainer()  # This takes back a step that was discarded.
        if self._checkpoints.is_owed:
            await self._checkpoints.begin(self._trainer)

    async def _prepare_trainer(self) -> None:
        """Start the trainer process if none is running, and make it load the head's weights."""
        versions = self._versions
        if not self._trainer.alive:
            self._checkpoints.optimiser_lost()
            await self._trainer.start()
        if not self._trainer.holds_head:
            await self._publisher.wait()
            await versions.wait_for_weights()
            if versions.tree.link(versions.head_id).learner != self._context.me:
                self._checkpoints.optimiser_lost()
            await self._trainer.load_head()
        self._leadership.set_candidate(True)

    async def _step_when_full(self) -> None:
        await self._recovery.examine_without_engine()
        choice, selection = await self._batches.choose(self._exploring.narrow(self._trainer.equal_rewards))
        chosen = self._audits.in_step = selection.batch
        rows = (await self._batches.waiting()).rows if chosen and self._suspects.is_searching else []
        waiting = [row.id for row in rows if row.id not in choice.dropped]
        if (ids := self._suspects.batch(chosen, waiting)) != selection.batch:
            selection = Selection(ids)
        if not await self._vetting.vet((*ids, *selection.displaced.values())):
            return
        # Groups that screening displaced are audited too: they earn their workers batch slots, and count in the mean
        # reward.
        batch = await self._batches.load((*ids, *selection.displaced.values()))
        if not self._trainer.holds_head:
            return  # The head moved meanwhile.
        self._groups.drop(choice.dropped, "too_old")
        if batch:
            async with self._gpu_lock.learn():
                passed = await self._audit(await self._without_oversized(batch), self._audit_seed())
                if passed.keys().isdisjoint(ids):
                    return
                if self._context.recipe.awaits_warm_start(self._batches.parent.step):
                    await self._make_warm_start({each: passed[each] for each in ids if each in passed})
                else:
                    async with self._recovery.restoring() as restoration:
                        await self._step(passed, selection, restoration)
            self._batches.last_step_at = self._context.now()
            return
        quota = self._leadership.quota()
        if (changed := self._controller.after_wait(quota, choice.wait_s, self._context.now())) != quota:
            self._leadership.allow(changed)
        if choice.batch:  # Hundreds of groups may arrive during a search, so they don't each wake it.
            await asyncio.sleep(min(max(self._controller.search_s / SEARCH_POLLS, MIN_S), MAX_SEARCH_POLL_S))
            return
        self._groups.ready.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._groups.ready.wait(), min(max(choice.wait_s, MIN_S), POLL_S))

    async def _without_oversized(self, batch: dict[Hash, Group]) -> dict[Hash, Group]:
        if not self._trainer.holds_head:
            return {}  # The head moved during the wait for the GPU.
        parent = self._batches.parent

        async def attempt(groups: dict[Hash, Group]) -> protocol.Reply:
            unit = msgspec.structs.replace(self._unit_of(groups), parent=parent)
            return await self._trainer.request(lambda number: protocol.Add(number, unit, is_first=True))

        with self._suspecting(tuple(batch)):
            return await self._oversized.sift(batch, attempt)

    def _unit_of(self, batch: dict[Hash, Group]) -> StepInput:
        groups = tuple(batch.values())
        return StepInput(
            groups=groups,
            group_ids=tuple(batch),
            ages=self._batches.ages(groups),
            parent=self._batches.parent,
            term=self._leadership.term,
            on_policy_ess=0.0,
        )

    def _audit_seed(self) -> Hash:
        """Return a value that differs for each step, although two steps may begin under one head."""
        head_id = self._versions.head_id
        return head_id if self._publisher.pending is None else codec.content_hash(head_id)

    async def _audit(self, batch: dict[Hash, Group], seed: Hash) -> dict[Hash, Group]:
        """Audit some groups of a batch; return those to train on. None are added: new keys could keep us auditing."""
        if not self._trainer.holds_head:
            return {}  # The head moved during an audit, or during the wait for the GPU.
        batch, due = self.audit_queue.plan(batch, seed)
        if not due:
            return batch
        audit = self._unit_of(due)
        began = self._context.now()
        with self._suspecting(audit.group_ids):
            reply = await self._request_audit(audit)
        if isinstance(reply, protocol.Audited):
            batch = self.audit_queue.audited(batch, audit, reply, self._context.now() - began)
            return await self._audit(batch, seed)  # A suspicion makes more groups due.
        self._on_untrainable(reply, audit.group_ids)
        return {}

    async def _request_audit(self, audit: StepInput) -> protocol.Audited | protocol.UntrainableBatch:
        states = self.audit_queue.states(audit)
        with self._versions.reading(*(state.version for state in states)):
            reply = await self._trainer.request(lambda number: protocol.Audit(number, audit, states))
        assert isinstance(reply, protocol.Audited | protocol.UntrainableBatch)
        return reply

    async def _step(self, passed: dict[Hash, Group], selection: Selection, restoration: Restoration | None) -> None:
        """Train on the selected groups that passed the audits, and begin to publish the result."""
        versions = self._versions
        leadership = self._leadership
        ids = tuple(group_id for group_id in selection.batch if group_id in passed)
        groups = tuple(passed[group_id] for group_id in ids)
        pending = self._publisher.pending
        parent = versions.manifest(versions.head_id) if pending is None else pending.report
        fresh_ess = {} if parent is None else parent.fresh_ess
        began = self._context.now()
        recipe = self._context.recipe
        scale = {}
        levels = RewardLevels()
        if recipe.has_reward_code:
            is_new_judge = pending is None and self._context.trust.judges.differs(versions.head_learner)
            before = parent.metrics if parent and not is_new_judge else {}
            levels = self._context.trust.rewards.levels(RewardLevels.of(before, recipe.reward.functions))
            scale = rewards.range_metrics(before, groups, is_steady=recipe.learner.steady)
            scale |= levels.in_metrics(recipe.reward.functions)
        fresh = () if fresh_ess else self._batches.fresh(ids)  # These on-policy groups help to measure `on_policy_ess`.
        reward_range = rewards.nonzero_range(rewards.range_in(scale))
        self._exploring.decide(levels, groups, reward_range)
        first_drawn = {each: passed.get(selection.displaced.get(each, each), passed[each]) for each in ids}
        # No group lies below a mean of 0, so that mean keeps all members from exploring.
        is_held_back = self._trainer.equal_rewards.short_failures and not self._exploring.is_allowed
        step = StepInput(
            groups=groups,
            group_ids=ids,
            ages=self._batches.ages(groups),
            parent=self._batches.parent,
            term=leadership.term,
            on_policy_ess=0.0,  # The trainer measures it.
            fresh=tuple(filter(self._oversized.should_fit, fresh)),
            fresh_ess=fresh_ess,
            reward_range=reward_range,
            mean_reward=0.0 if is_held_back else rewards.mean_share(first_drawn.values(), reward_range),
            automatic_rate=parent.metrics.get(AUTOMATIC_RATE, 0.0) if parent else recipe.parent.learning_rate,
            rate_share=versions.recoveries_so_far.rate_share,
        )
        snapshot = versions.files.stage(versions.max_bytes)
        with contextlib.ExitStack() as unless_published:
            unless_published.callback(versions.files.unstage, snapshot)
            with self._suspecting(ids), self._stepping():
                step, receipts, reply = await self._train(step, snapshot, restoration and restoration.weights)
            if not isinstance(reply, protocol.Trained):
                if isinstance(reply, protocol.UntrainableBatch):
                    self._on_untrainable(reply, step.group_ids)
                return
            unscreened = [first_drawn[group_id] for group_id in step.group_ids]
            report: StepReport = reply.report
            if receipts:  # The trainer's own time leaves out the partial gradients.
                report = msgspec.structs.replace(report, wall_s=self._context.now() - began)
            report.metrics.update(reward_metrics(unscreened, scale, was_selected=bool(selection.displaced)))
            await self._publisher.wait()  # The parent must be published first.
            follows_head = self._trainer.holds_head and step.parent == versions.head
            if not follows_head or not leadership.leads or report.version.term != leadership.term:
                self._trainer.forget_weights()  # The head or the lead has changed, so the groups wait for another step.
                return
            if self._has_removed_work(step, receipts):
                self._trainer.forget_weights()
                return
            report.metrics.update(self._recovery.metrics(restoration))
            made = self._conclude(report, step, receipts, selection, unscreened)
            self._publisher.begin(made, partial(self._on_publication_end, made))
            unless_published.pop_all()
        await self._after_step(made)

    def _has_removed_work(self, step: StepInput, receipts: Sequence[PartReceipt]) -> bool:
        """Whether a worker or a member of the committee was removed while the step was made."""
        has_removed_worker = any(self._context.shuts_out(group.worker) for group in step.groups)
        return has_removed_worker or any(self._committee.is_revoked(receipt.member) for receipt in receipts)

    async def _make_warm_start(self, batch: dict[Hash, Group]) -> None:
        """Its manifest lists this batch, as every manifest must. Their rewards show what the model earned before."""
        versions = self._versions
        step = self._unit_of(batch)
        snapshot = versions.files.stage(versions.max_bytes)
        with contextlib.ExitStack() as unless_published:
            unless_published.callback(versions.files.unstage, snapshot)
            unless_published.callback(self._trainer.forget_weights)
            report = await self._warm_start.make(step.parent, snapshot)
            if report is None or not self._trainer.holds_head:
                return
            report.metrics.update(self._leadership.quota().in_metrics())
            scaled = [rewards.normalised(group, step.reward_range) for group in step.groups]
            made = MadeStep(step, report, _trained_groups(step, step.groups), scaled)
            self._publisher.begin(made, partial(self._on_publication_end, made))
            unless_published.pop_all()
        await self._publisher.wait()  # The next batch must not be chosen from the groups that this version drops.
        self._interrupt()

    async def _after_step(self, made: MadeStep) -> None:
        step = made.step
        report = made.report
        # Without this wait, the engine would wake with the old version, only to load the new one next.
        wakes_engine = self._gpu_lock.shared and self._versions.max_bytes <= SMALL_VERSION_BYTES
        is_recovery = RESTORED_STEP in report.metrics  # It drops the groups from which the next batch would be chosen.
        await self._publisher.wait(None if wakes_engine or is_recovery else PUBLISH_WAIT_SHARE * report.wall_s)
        if self._batches.parent != report.version:
            return  # The step was discarded.
        await self._archive.keep(report, step)
        self._oversized.after_step(step.groups)
        for culprit in self._suspects.worked(step.group_ids):
            self._refuse(culprit, self._last_failure)
        self._committee.suspicion.assess(step, made.receipts, report.log_ratios)
        self._check_engines(step, report)
        self._batches.record_step(len(step.groups))
        await self._checkpoints.after_step(report.version, self._trainer, is_last=self._batches.is_finished)

    def _on_publication_end(self, made: MadeStep, is_published: bool) -> None:
        if not is_published:
            self._trainer.forget_weights()
            return
        self.last = made.report.metrics
        self._record_outcome(was_skipped=bool(made.report.metrics.get("skipped")))
        self._trainer.on_step_published()
        self._committee.record_version(made.receipts, made.report.wall_s)
        self._log_progress()

    def _record_outcome(self, *, was_skipped: bool) -> None:
        """A skipped step is published with its parent's weights, which uses up its groups, but it is a failure."""
        context = self._context
        if not was_skipped:
            context.fitness.worked("train")
            context.log.clear(SKIPPED_NOTICE)
            return
        why = "its steps are skipped, since they give no finite gradient"
        context.fitness.failed("train", why)
        if context.fitness.keeps_failing("train"):
            fix = "restart the node; if that does not help, continue from an earlier version with a lower learning rate"
            context.log.notice(SKIPPED_NOTICE, f"the model does not change while this node leads: {why}", fix, "error")

    @contextmanager
    def _stepping(self) -> Iterator[None]:
        """Show in the status that a step is computed during the block."""
        measures = self._context.measures
        measures.step_began_at = self._context.now()
        try:
            yield
        finally:
            measures.step_began_at = None

    def _check_engines(self, step: StepInput, report: StepReport) -> None:
        self._engines.add(step, report.log_ratios)
        worst = sorted(self._engines.disagreeing.items(), key=lambda item: -item[1])[:3]
        if not worst:
            self._context.log.clear("engine_disagrees")
            return
        named = ", ".join(f"{quote(engine)} (KL {kl:.2g} a token)" for engine, kl in worst)
        self._context.log.notice(
            "engine_disagrees",
            f"fresh rollouts disagree with the learner's policy: those of {named}",
            f"nodes with that engine should run `{FRIENDS_PROGRAM} recipe check`, or set rollout.engine to another one",
        )

    async def _train(self, step: StepInput, snapshot: Path, restored: DeltaBase | None) -> Outcome:
        """Return the step as made, its partial gradients' receipts, and the trainer's reply: None for a lost round."""
        if self._shared is not None:
            return await self._shared.make(step, self._trainer, self._check, partial(self._apply, snapshot, restored))
        return step, (), await self._apply(snapshot, restored, step, is_summed=False)

    async def _apply(
        self, snapshot: Path, restored: DeltaBase | None, step: StepInput, is_summed: bool
    ) -> protocol.Reply:
        train = partial(
            protocol.Train,
            step=step,
            snapshot=str(snapshot),
            copied=self._standby.in_memory,
            is_summed=is_summed,
            recovery_step=self._versions.restart_step,
            restored=restored,
        )
        reply = await self._trainer.request(train)
        if isinstance(reply, protocol.Trained):
            self._standby.release_copy()
        return reply

    async def _check(self, unit: StepInput) -> protocol.Reply:
        """Check a member's partial gradient. A failure counts against it only if this node can compute that unit now."""
        reply = await self._compare(unit)
        if not isinstance(reply, protocol.UntrainableBatch):
            return reply
        own = msgspec.structs.replace(unit, parts=())
        if await self._member.gradient_file(self._versions.head_id, own, self._compute) is None:
            raise LearnerError(f"a partial gradient can't be checked: {reply.message}")
        return await self._compare(unit)

    async def _compare(self, unit: StepInput) -> protocol.Reply:
        before = self._batches.state_before()
        with self._versions.reading(*([before.version] if before else [])):
            return await self._trainer.request(lambda number: protocol.Check(number, unit, unit.parts[0].path, before))

    async def _compute(self, unit: StepInput, path: Path) -> bool:
        """Write the partial gradient of a work unit; return False when its groups can't be trained on."""
        reply = await self._trainer.request(lambda number: protocol.Compute(number, unit, str(path)))
        if isinstance(reply, protocol.UntrainableBatch) and self._leadership.leads:
            self._on_untrainable(reply, unit.group_ids)
        return isinstance(reply, protocol.Computed)

    def _on_untrainable(self, reply: protocol.UntrainableBatch, ids: tuple[Hash, ...]) -> None:
        """Refuse the groups that the trainer names. If it names none, later steps search for the group at fault."""
        self._context.log.warning("a batch can't be trained on", why=reply.message[:200])
        for group_id in reply.bad_groups:
            self._refuse(group_id, type(reply))
        if reply.bad_groups:
            return
        self._on_failure(ids, reply)
        self._count_failure(LearnerError(f"no batch can be trained on: {reply.message}"))

    def _count_failure(self, error: P2prlError) -> None:
        """Raise the error only if steps keep failing. The supervisor then backs off, and the status says why."""
        if self._context.fitness.keeps_failing("train"):
            raise error
        self._context.fitness.failed("train", str(error))

    @contextmanager
    def _suspecting(self, ids: tuple[Hash, ...]) -> Iterator[None]:
        try:
            yield
        except P2prlError as error:
            self._on_failure(ids, error)
            raise

    def _on_failure(self, ids: tuple[Hash, ...], failure: Failure) -> None:
        self._suspects.failed(ids)
        self._last_failure = type(failure)

    def _refuse(self, group_id: Hash, failure: type[Failure]) -> None:
        if (group := self._groups.load([group_id]).get(group_id)) is None:
            return
        if failure is OutOfMemory:
            self._oversized.skip(group_id, group)
        else:
            reason = "breaks_step" if failure is protocol.UntrainableBatch else "learner_failed"
            self._verdicts.refuse(group.worker, group_id, reason)

    def _conclude(
        self,
        report: StepReport,
        step: StepInput,
        receipts: tuple[PartReceipt, ...],
        selection: Selection,
        unscreened: list[Group],
    ) -> MadeStep:
        """Return the step for the publisher. `unscreened` is the batch before screening, with unbiased rewards."""
        context = self._context
        trained = _trained_groups(step, unscreened)
        screened_out = [group_id for group_id in selection.screened_out if not self.audit_queue.is_due(group_id)]
        ages = [group_ages[0] for group_ages in step.ages]
        self._finish_metrics(report, step, unscreened, was_screened=bool(selection.displaced))
        context.measures.trained(report, ages, context.unix())
        if not receipts and (num_timed := timed_tokens(report.metrics, report.num_tokens)):
            context.measures.learned(round(num_timed), report.wall_s)  # Only a lone step shows this node's own speed.
        group_tokens = report.num_tokens / len(step.groups)
        speed = context.measures.best_rollout_speed or context.measures.learn_speed or math.inf
        self._controller.record_generation_time(context.recipe.learner.groups_per_step * group_tokens / speed)
        supply = self._controller.supply
        if not selection.num_examined:  # Nothing is screened while no proven worker supplies groups.
            num_teaching = sum(rewards.gives_gradient(each, step, self._trainer.equal_rewards) for each in step.groups)
            supply.record_gradients(len(step.groups), num_teaching)
        self._update_quota(selection, ages)
        num_learners = len({context.me, *(receipt.member for receipt in receipts)})
        code = self._load.find_bottleneck(
            self._controller, step.groups, len(screened_out), num_learners, self.shifts.resting()
        )
        report.metrics[bottleneck.METRIC] = code
        report.metrics.update(self._leadership.quota().in_metrics())
        scaled = [rewards.normalised(group, step.reward_range) for group in unscreened]
        num_generated = len(step.groups) + len(screened_out) * bool(selection.num_found)
        alone_ms = 0 if supply.is_barren else self._alone_ms(report, group_tokens * num_generated)
        return MadeStep(step, report, trained, scaled, receipts, screened_out, alone_ms)

    def _finish_metrics(
        self, report: StepReport, step: StepInput, unscreened: list[Group], *, was_screened: bool
    ) -> None:
        """Add the timings and the rollouts' statistics, which the trainer does not know."""
        context = self._context
        began = context.now() - report.wall_s
        waited_s = max(0.0, began - self._batches.last_step_at) if math.isfinite(self._batches.last_step_at) else 0.0
        report.metrics.update(wall_s=report.wall_s, wait_s=waited_s)
        report.metrics.update(rollout_metrics(step, unscreened, was_screened=was_screened))
        report.metrics.update(split_staleness(step.groups, step.ages, self._batches.waits(step.group_ids)))
        report.metrics[QUEUE_S] = self._groups.queue_s(step.group_ids)

    def _update_quota(self, selection: Selection, ages: list[int]) -> None:
        controller = self._controller
        leadership = self._leadership
        now = self._context.now()
        controller.supply.end_cycle(self._load.take_scoring_s(), now)
        leadership.allow(controller.after_step(leadership.quota(), selection, ages, leadership.num_members, now))

    def _alone_ms(self, report: StepReport, generated_tokens: float) -> int:
        """Estimate this machine's time to find a step's groups and then train on them; 0 if it is not known."""
        speed = self._context.measures.best_rollout_speed
        step_s = report.wall_s if self._shared is None else self._shared.alone_s
        return round(1000 * (generated_tokens / speed + step_s)) if speed else 0

    def _log_progress(self) -> None:
        context = self._context
        if self._versions.is_finished:
            context.log.info("the run has reached its last version", step=self._versions.head.step)
        elif context.now() >= self._progress_due_at:
            self._progress_due_at = context.now() + PROGRESS_LOG_INTERVAL_S
            context.log.info("trained a new version", step=self._versions.head.step)


def _trained_groups(step: StepInput, unscreened: Sequence[Group]) -> list[TrainedGroup]:
    return [
        TrainedGroup(
            id=group_id, reward_mean=reward_mean(sampled), num_answers=len(sampled.trajectories), worker=group.worker
        )
        for group_id, group, sampled in zip(step.group_ids, step.groups, unscreened, strict=True)
    ]
