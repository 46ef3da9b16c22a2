"""The rollout loop: samples groups, loads new weights, and runs the evaluations assigned to this node.

A group's counter (its sequence number on this worker) is never reused, even after kill -9. A new head is loaded at once,
even within a completion, except during an evaluation. The recipe and the quota set by the leader (the elected learner) cap
our groups in flight, that is, being sampled or waiting for the learner, so that none is wasted. While the learner holds a
shared GPU, completions in progress are suspended and none is lost.

With verifiable sampling, learners audit groups: they check that each was sampled from the versions that it names. A worker
is new, with a separate quota, until enough of its groups have been trained on; then it is proven.
"""

import asyncio
import contextlib
import math
from collections import Counter, deque
from collections.abc import Sequence

from blake3 import blake3

from p2prl.allocation.quota import (
    InFlightSlots,
    Quota,
    RationCredit,
    cap_from_versions,
    leaders_quota,
    on_probation,
    overlapping_quota,
    when_called,
)
from p2prl.allocation.sampling_limits import Grant, Limit, groups_to_begin
from p2prl.allocation.supply import MIN_S
from p2prl.allocation.window import SamplingWindow
from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.core.pause import END_S
from p2prl.core.ports import ChildPort, EnvironmentPort
from p2prl.core.supervisor import end_tasks
from p2prl.errors import P2prlError
from p2prl.evaluation.loops.evaluator import EvaluationJob, Evaluator
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.evaluation.results import Score
from p2prl.groups.batch_selection import NEW, num_left_to
from p2prl.groups.episodes.remote import Hosts
from p2prl.groups.eval_samples import keep_evaluated
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.store import Groups
from p2prl.leadership.store import REPEAT_S, Leadership
from p2prl.records import Group, Prompt, Version
from p2prl.rollout import group_sampler
from p2prl.rollout.engine_client import EngineClient
from p2prl.rollout.group_sampler import PromptChoice, SampledBatch, Sampler
from p2prl.rollout.held_out import HeldOutScorer
from p2prl.trust.audits import MAX_AUDITED_VERSIONS
from p2prl.versions.store import Versions

IDLE_S = 0.2
TURN_WAIT_S = 1.0  # In a committee, the trainer usually asks for the GPU within this time of a new version.
NUM_TIMED = 64
# One batch may use this many versions where sampling is not verifiable. A group can name 64.
MAX_UNAUDITED_VERSIONS = 32
MAX_LOGGED_SKIPS = 100  # At most this many different skipped prompts get a warning.
MAX_SKIPPED_IN_A_ROW = 256  # At the end of an epoch, most of the open rows may be those that are too long.


class RolloutLoop:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        exchange: GroupExchange,
        evaluator: Evaluator,
        recovery: CollapseRecovery,
        engine: ChildPort,
        environment: EnvironmentPort,
        threads: int,
        gpu_lock: GpuLock,
        hosts: Hosts | None = None,
    ) -> None:
        self._hosts = hosts
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._exchange = exchange
        self._environment = environment
        self._evaluator = evaluator
        self._recovery = recovery
        self._engine = EngineClient(engine, context.home, context.config, context.recipe, threads, context.log)
        self._gpu_lock = gpu_lock
        self._engine.sleeps = gpu_lock.shared
        self._engine.is_in_node = True
        self._expects_turn = False  # The trainer's last turn made no version, so it probably served a committee.
        self._sampler = Sampler(self._engine, environment, context.recipe, self._on_skip, self._on_lost)
        self._held_out = HeldOutScorer(context, self._sampler, environment, evaluator)
        self._logged_prompt_indices = set[int]()
        self._num_skipped_in_a_row = 0
        self._loading = asyncio.Lock()  # This is held while the engine's version changes, and while it must not change.
        self._background_tasks: list[asyncio.Task[None]] = []  # These tasks change the engine's version.
        self._generating: dict[asyncio.Task[None], int] = {}  # This maps each running batch to its number of groups.
        self._num_loads = 0
        # This maps each batch in progress to `_num_loads` at its start.
        self._loads_before: dict[asyncio.Task[None], int] = {}
        self._loaded_at = -math.inf
        self._max_versions = MAX_AUDITED_VERSIONS if context.recipe.sampling.is_verifiable else MAX_UNAUDITED_VERSIONS
        self._last_batch_s = math.inf
        phase = blake3(context.me.encode()).digest()[0] / 256  # The phase staggers the workers.
        self._in_flight_slots = InFlightSlots(phase)
        self._ration = RationCredit(phase)
        self._window = SamplingWindow(context.recipe)
        self._leader_deadline = context.now() + 1.5 * REPEAT_S  # A leader announces itself every REPEAT_S.
        # The last batches: when each ended, how long it took, and its tokens.
        self._ended = deque[tuple[float, float, int]](maxlen=NUM_TIMED)
        self.waiting = ""  # The status shows this as the reason why nothing is sampled.
        self.idle_s = 0.0  # For this long, the leader has wanted no further group of this worker.
        self.num_tokens = 0  # This counts the tokens sampled since the start.

    @property
    def version(self) -> Version | None:
        """The version that the engine has loaded, or that a resting one will load before it samples."""
        return self._versions.head if self._rests else self._engine.version

    @property
    def is_generating(self) -> bool:
        return not all(task.done() for task in self._generating)

    async def run(self) -> None:
        """Sample until the node is paused by its user's limits, or the engine has to start anew."""
        ready = self._environment.ready or await self._environment.start()
        while self._groups.outbox.is_on_duty is False:
            if self._context.pause.current is not None:
                return
            self.waiting = "resting_until_more_groups_are_needed"
            await asyncio.sleep(IDLE_S)
        async with self._gpu_lock.generate():
            try:
                await self._engine.start(ready.stop_ids, ready.pad_id)
                if self._gpu_lock.shared and not self._engine.on_gpu:
                    self._gpu_lock.release_engine()
                self._background_tasks = [
                    asyncio.create_task(loop()) for loop in (self._load_new_heads, self._yield_gpu)
                ]
                while self._context.pause.current is None or self._generating:
                    await self._start_or_wait()
                    if self._engine.should_restart and not self._context.pause.reason:
                        await self._wait_for_batches_below(1)
                        self._context.log.info("the engine restarts, since more memory may be free by now")
                        return
            except P2prlError as error:
                self._engine.failed(error)
                if not self._engine.has_fallen_back:
                    raise
            finally:
                await end_tasks([*self._background_tasks, *self._generating])
                self._background_tasks = []
                self._generating = {}
                if self._gpu_lock.shared:  # The trainer needs its GPU memory.
                    await self._engine.stop(END_S if self._context.pause.current else None)

    async def _start_or_wait(self) -> None:
        """Start a batch, or wait a moment when none may start."""
        pause = self._context.pause
        recipe = self._context.recipe
        group_size = recipe.sampling.group_size
        engine_batch, max_batches = group_sampler.batch_limits(self._engine.ready, group_size, self._last_batch_s)
        await self._wait_for_batches_below(max_batches)
        if pause.reason:
            await self._wait_for_batches_below(1)
            self.waiting = pause.reason
            await asyncio.sleep(IDLE_S)
            return
        if self._rests:
            self.waiting = "resting_until_more_groups_are_needed"
            await asyncio.sleep(IDLE_S)
            await self._evaluate_when_due()
            return
        if not await self._load_head() and self._at_version_limit():
            # A batch started now would use stale weights, and delay the update further.
            await self._wait_for_batches_below(len(self._generating))
            return
        num_in_flight = len(self._groups.own_waiting()) + sum(self._generating.values())
        num_groups, limit = self._take_grant(engine_batch, group_size, num_in_flight)
        if num_groups > 0:
            self.waiting = ""
            task = asyncio.create_task(self._generate(num_groups), name="generate")
            self._loads_before = {batch: self._loads_before[batch] for batch in self._generating} | {
                task: self._num_loads
            }
            self._generating[task] = num_groups
        elif self._generating:
            self.waiting = ""
            with contextlib.suppress(TimeoutError):  # The quota may open, and further groups can join a running batch.
                async with asyncio.timeout(IDLE_S if self._engine.ready.num_answers else None):
                    await self._wait_for_batches_below(len(self._generating))
        else:
            is_full = num_in_flight >= recipe.learner.max_in_flight
            self.waiting = "waiting_for_learner" if is_full else "resting_until_more_groups_are_needed"
            if limit is Limit.RATION:
                self.waiting = "others_are_fresher"
            if self._catches_up:
                self.waiting = "catching_up"
            else:
                self.idle_s += IDLE_S
            await asyncio.sleep(IDLE_S)
        # The first groups come before the first evaluation, since the learner is waiting for them.
        if self.num_tokens or not self._generating:
            await self._evaluate_when_due()

    def _take_grant(self, engine_batch: int, group_size: int, num_in_flight: int) -> Grant:
        """Return how many groups to begin now, and charge them to this worker's ration."""
        leadership = self._leadership
        ration = self._ration.available(leadership.quota(), leadership.tier, leadership.newest.step)
        grant = groups_to_begin(
            num_sampling=sum(self._generating.values()),
            num_in_flight=num_in_flight,
            engine_batch=engine_batch,
            awaits_rank=self._awaits_rank(),
            window=self._window.max_groups(group_size, leadership.num_members, on_gpu=self._engine.on_gpu),
            quota=self._num_allowed(num_in_flight),
            ration=ration,
        )
        if ration is not None:
            self._ration.spend(grant.num_groups)
        return grant

    @property
    def _rests(self) -> bool:
        """Whether this leader or volunteer leaves generation to others. Its engine then loads no versions either."""
        if self.is_generating or self._engine.version is None:
            return False
        if self._leadership.leads:
            return self._leadership.quota().leader_rests and not self._overlaps_steps
        return self._groups.outbox.is_on_duty is False

    @property
    def _overlaps_steps(self) -> bool:
        """Whether this node leads alone, on a GPU that generates while it trains."""
        is_alone = self._leadership.leads and self._leadership.num_members == 1
        return is_alone and self._engine.on_gpu and not self._gpu_lock.shared

    @property
    def _catches_up(self) -> bool:
        """Whether this node's head is too stale for the leader, or its weights are from before the leader called it back."""
        outbox = self._groups.outbox
        loaded = self._engine.version or self._versions.head
        is_called_back = bool(outbox.is_on_duty) and loaded.step < outbox.called_at_step
        return is_called_back or self._leadership.is_far_ahead()

    @property
    def _is_ranked(self) -> bool:
        """A leader that only fills in for its workers is in no tier: as the freshest, it would ration all of them."""
        return not self._leadership.leads or self._context.recipe.learner.max_surplus == 1

    def _awaits_rank(self) -> bool:
        """Whether this worker generates single groups, until the leader has seen how fast it is."""
        quota = self._leadership.quota()
        has_surplus = bool(quota.rations) and quota.proven < self._context.recipe.learner.max_quota()
        is_unranked = self._is_ranked and self._leadership.tier is None
        return has_surplus and is_unranked and not self._groups.outbox.is_new_worker

    def _num_allowed(self, num_in_flight: int) -> int:
        """Return how many of our groups may be in flight now, for the learner to use them all."""
        outbox = self._groups.outbox
        is_joining = (
            outbox.is_new_worker and not self._leadership.leader and self._context.now() < self._leader_deadline
        )
        awaits_call = bool(self._leadership.leader) and not outbox.is_on_duty
        if is_joining or awaits_call or self._catches_up or self._versions.is_finished:
            return 0
        quota = self._leadership.quota()
        allowed = self._new_quota(quota) if outbox.is_new_worker else self._proven_quota(quota)
        return self._in_flight_slots.now(allowed, num_in_flight, self._context.now())

    def _new_quota(self, quota: Quota) -> float:
        num_checked = self._context.trust.num_checked(self._context.me)
        is_called = self._groups.outbox.is_called
        if num_checked is None:
            allowed = max(quota.new, 1.0) if is_called else quota.new
        else:
            allowed = when_called(num_checked) if is_called else on_probation(quota.new, num_checked)
        return min(allowed, self._context.recipe.learner.max_in_flight)

    def _proven_quota(self, quota: Quota) -> float:
        leadership = self._leadership
        learner = self._context.recipe.learner
        if self._overlaps_steps:
            return overlapping_quota(learner, len(self._groups.own_waiting()), self._num_to_fill_in())
        if leadership.leads or not leadership.leader:
            rests = leadership.leads and quota.leader_rests
            return leaders_quota(quota._replace(leader_rests=rests), learner, self._num_to_fill_in())
        allowed = min(quota.proven, learner.max_quota(math.inf))
        if allowed >= learner.max_quota():
            # Groups are scarce, and a distant worker needs more of them in flight for the same throughput.
            allowed *= self._groups.outbox.outcomes.stretch(
                self._last_batch_s if math.isfinite(self._last_batch_s) else 0.0
            )
        history = (manifest for _, manifest in self._versions.history())
        return min(
            allowed, cap_from_versions(self._context.me, history, learner, self._context.now() - self._loaded_at)
        )

    def _num_to_fill_in(self) -> int:
        """Return how many groups of the next batch are left to a leader that is alone, or only fills in for workers.

        The quota may still be that of many workers who have left, and `max_in_flight` may be less than a batch. Under
        either limit, each step would wait for `longest_wait_s`.
        """
        recipe = self._context.recipe
        fills_in = recipe.learner.max_surplus > 1 or self._leadership.num_members == 1
        if not (self._leadership.leads and fills_in):
            return 0
        by_worker = Counter(row.worker for row in self._groups.to_train())
        standing = self._context.trust.standing
        slots = {NEW if standing(worker).is_restricted else worker: num for worker, num in by_worker.items()}
        batch_size = self._leadership.quota().batch_size or recipe.learner.groups_per_step
        return num_left_to(self._context.me, slots, batch_size, lambda worker: standing(worker).is_stranger)

    async def _wait_for_batches_below(self, number: int) -> None:
        """Wait until fewer than `number` batches are in flight. Re-raises errors of batches and background tasks."""
        while True:
            ended = [task for task in (*self._background_tasks, *self._generating) if task.done()]
            for task in ended:
                self._generating.pop(task, None)
            # Every exception is retrieved, although only one is raised.
            failures = [failure for task in ended if (failure := task.exception())]
            if failures:
                raise failures[0]
            if len(self._generating) < number:
                return
            # Without a GPU, `_yield_gpu` ends at once: waiting for it too would keep the event loop busy.
            running = [task for task in (*self._background_tasks, *self._generating) if not task.done()]
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)

    async def _yield_gpu(self) -> None:
        """Release the GPU when the learner asks for it, then resume with the newest head."""
        while self._engine.on_gpu:
            await self._gpu_lock.trainer_waiting.wait()
            async with self._loading:
                if not self._engine.is_asleep:
                    await self._engine.sleep()
                head = self._versions.head
                await self._gpu_lock.yield_to_trainer()
                self._expects_turn = self._versions.head == head and not self._leadership.leads
                if self._rests:
                    continue
                await self._versions.wait_for_weights()
                await self._load(self._versions.head)

    async def _load_new_heads(self) -> None:
        """Load each new head at once, while batches go on."""
        while True:
            await self._versions.wait_for_head()
            while self._engine.version is not None and not self._rests and not await self._load_head():
                if running := [task for task in self._generating if not task.done()]:
                    await asyncio.wait(running, timeout=IDLE_S, return_when=asyncio.FIRST_COMPLETED)

    async def _load_head(self) -> bool:
        """Return False where the head has to wait for the batches in progress."""
        if self._expects_turn and self._engine.version != self._versions.head and not self._loading.locked():
            # The engine would discard the version for the trainer's turn, and load it again on waking.
            try:
                await asyncio.wait_for(self._gpu_lock.trainer_waiting.wait(), TURN_WAIT_S)
            except TimeoutError:
                self._expects_turn = False
        async with self._loading:
            if self._engine.alive and self._engine.version is not None and not self._engine.is_asleep:
                if self._engine.version == self._versions.head:
                    return True
                if self._at_version_limit() or self._has_just_loaded():
                    return False
            await self._versions.wait_for_weights()
            await self._load(self._versions.head)
            return True

    def _at_version_limit(self) -> bool:
        """Whether a running batch has used its maximum of policy versions.

        Each costs an audit a forward pass and a weights file. So groups that are all audited have only one.
        """
        if (
            self._groups.outbox.is_called
            and self.is_generating
            and self._context.trust.is_audited_in_full(self._context.me)
        ):
            return True
        began = min((self._loads_before[task] for task in self._generating if not task.done()), default=self._num_loads)
        return self._num_loads - began + 1 >= self._max_versions

    def _has_just_loaded(self) -> bool:
        """Whether to delay the next weight update, so that a slow batch's limited updates are spread over its duration."""
        pause_s = self._last_batch_s / (self._max_versions - 2) if math.isfinite(self._last_batch_s) else 0.0
        return any(not task.done() for task in self._generating) and self._context.now() - self._loaded_at < pause_s

    async def _load(self, head: Version) -> None:
        self._num_loads += 1
        self._loaded_at = self._context.now()
        with self._versions.reading(head):
            await self._engine.load(self._versions.state_path(head), head)

    async def _generate(self, num_groups: int) -> None:
        """Generate, score and announce one batch."""
        context = self._context
        ready = self._environment.ready
        assert ready is not None
        counters = self._groups.outbox.next_counters(num_groups)
        group_size = context.recipe.sampling.group_size
        seed = group_sampler.call_seed(context.me, counters[0])
        swarm = context.swarm if context.recipe.sampling.is_verifiable else b""

        def choose(version: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
            order = self._groups.prompts.row_order(version)
            return group_sampler.next_batch(context.me, version, counters, ready.num_prompts, swarm, order)

        async for batch in self._sampler.sample(counters, choose, group_size, seed, self._hosts):
            self._num_skipped_in_a_row = 0
            context.log.clear("prompts_too_long")
            self._last_batch_s = batch.wall_s
            groups = self._make_groups(batch)
            if groups:
                num_versions = self._versions.head.step - groups[0].versions[0].step
                self._window.finished(num_versions, self._leadership.num_members)
            self.num_tokens += batch.num_tokens
            self._note_speed(batch)
            context.measures.generated(groups, batch.wall_s, context.unix(), not context.recipe.has_reward_code)
            await self._save_and_announce(groups)
        if self._num_skipped_in_a_row >= MAX_SKIPPED_IN_A_ROW:
            await asyncio.sleep(1.0)  # Avoid a busy loop.

    def _note_speed(self, batch: SampledBatch) -> None:
        """Keep the engine's best speed. Batches that have ended while this one ran count with their time of overlap."""
        measures = self._context.measures
        now = self._context.now()
        wall_s = max(batch.wall_s, MIN_S)
        self._ended.append((now, wall_s, batch.num_tokens))
        overlaps = (
            num_tokens * min(1.0, max(0.0, at - now + wall_s) / took_s) for at, took_s, num_tokens in self._ended
        )
        measures.best_rollout_speed = max(measures.best_rollout_speed, sum(overlaps) / wall_s)

    def _on_skip(self, prompt: Prompt, why: str) -> None:
        log = self._context.log
        fix = "shorten the prompts or sampling.max_new_tokens, or take a model with a longer context"
        if prompt.index not in self._logged_prompt_indices and len(self._logged_prompt_indices) < MAX_LOGGED_SKIPS:
            self._logged_prompt_indices.add(prompt.index)
            log.warning("a prompt is skipped", why=why, fix=fix)
        self._num_skipped_in_a_row += 1
        if self._num_skipped_in_a_row >= MAX_SKIPPED_IN_A_ROW:
            log.notice("prompts_too_long", f"nearly all prompts are skipped: {why}", fix, "error")

    def _on_lost(self, index: int, why: str) -> None:
        self._context.log.debug("a group's episodes were lost", why=why)

    def _make_groups(self, batch: SampledBatch) -> list[Group]:
        """Return the records; a group that receivers would refuse is left out."""
        context = self._context
        ready = self._environment.ready
        assert ready is not None
        origin = group_sampler.Origin(
            worker=context.me,
            environment=context.recipe.environment.name,
            environment_version=ready.environment_version,
            tokenizer_hash=ready.tokenizer_hash,
            sampling=context.recipe.sampling.record(),
            engine=self._engine.ready.name,
        )
        made_at = context.unix()
        groups = list[Group]()
        for sampled, result in batch.groups:
            if result.refused:  # Receivers would also refuse a group that is inconsistent or too slow to score.
                context.log.warning("a group was left out", why=result.details[0])
                continue
            parts = (sampled.choice, sampled.prompt, sampled.completions, sampled.versions)
            groups.append(group_sampler.make_group(origin, *parts, result, made_at, sampled.receipt))
        return groups

    async def _save_and_announce(self, groups: Sequence[Group]) -> None:
        await self._groups.make_room()  # The database's write-ahead log may be full.
        headers = [header for group in groups if (header := await self._groups.keep_own(group)) is not None]
        if headers:
            is_scored = not self._context.recipe.has_reward_code
            reward = sum(header.reward_mean for header in headers) / len(headers) if is_scored else None
            self._context.log.events.publish("rollout", {"groups": len(headers), "reward": reward})
            if self._leadership.leads:  # The leader gets no verdict on its own groups.
                self._groups.outbox.leader_admitted(len(headers))
                for header in headers if self._is_ranked else ():
                    self._leadership.group_arrived(self._context.me, header.version.step)
            self._exchange.announce(headers)

    async def _evaluate_when_due(self) -> None:
        """Complete the held-out prompts under a version, when it is this node's turn."""
        if self._leadership.leads and not self._versions.is_finished:
            await self._recovery.examine(self._score_again)
        if (job := self._evaluator.due()) is None:
            return
        self.waiting = self.waiting and "evaluating"
        with self._evaluator.evaluating(), contextlib.ExitStack() as pin:
            pin.enter_context(self._versions.reading(job.head.version))
            await self._evaluate(job, pin)

    async def _evaluate(self, job: EvaluationJob, pin: contextlib.ExitStack) -> None:
        log = self._context.log
        (head, is_cross_check) = job
        if head.version != self._engine.version:
            await self._wait_for_batches_below(1)  # No running completion may go on with older weights.
        try:
            async with self._loading:  # The whole evaluation runs under one version.
                if head.version != self._engine.version or self._engine.is_asleep:
                    await self._load(head.version)
                if self._versions.files.is_in_memory(head.version.hash):
                    pin.close()  # A worker reuses that memory for the next version.
                scored = await self._held_out.score(is_cross_check)
            await self._held_out.check(scored)
        except P2prlError as error:
            log.warning("evaluation failed", why=str(error)[:200])
            return
        if not self._versions.tree.is_on_chain(self._versions.head_id, head.manifest_id):
            return  # Another branch has won meanwhile, and its version of this step must not get the results.
        await self._held_out.record(job, scored)
        batches = scored.held_out.batches
        try:
            groups = [group for batch in batches for group in self._make_groups(batch)]
            # Save some completions for `p2prl answers --beside`.
            prompts = {group.prompt.index: group.prompt.text for batch in batches for group, _ in batch.groups}
            await keep_evaluated(self._context, self._environment, head.version, groups, prompts, scored.endings)
        except (P2prlError, OSError) as error:
            log.warning("evaluation is incomplete", why=str(error)[:200])

    async def _score_again(self, version: Version, num_training_prompts: int) -> Score:
        """Score a version without reporting it. The next `_start_or_wait` loads the head again before it samples."""
        self.waiting = self.waiting and "evaluating"
        await self._wait_for_batches_below(1)
        async with self._loading:
            await self._load(version)
            if num_training_prompts:
                return await self._held_out.score_on_training_prompts(num_training_prompts)
            scored = await self._held_out.score(is_cross_check=False)
        await self._held_out.check(scored)
        return scored.score
