"""Builds the leader's next batch from the waiting groups, and reports them to the controller."""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.allocation.controller import Controller
from p2prl.allocation.screening import Candidate, Selection
from p2prl.allocation.supply import Queue
from p2prl.core.context import NodeContext
from p2prl.groups import batch_selection, rewards
from p2prl.groups.outcomes import REMOVED
from p2prl.groups.store import Groups
from p2prl.groups.table import StoredGroup
from p2prl.learner.audit_queue import AuditQueue
from p2prl.learner.publisher import MadeStep
from p2prl.learning_signal import EqualRewards
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.records import Group, Hash, Version
from p2prl.runtime import codec
from p2prl.step_records import DeltaBase
from p2prl.versions.store import Versions

WORKERS_AT_ONCE = 256  # This many workers are classified between two yields to the event loop.
MAX_ABSENT = 256  # This many new workers keep their queue position without a waiting group.
FRONT = -1  # A group whose turn was delayed by its audit gets this position in the queue.
SHORT_NOTICE = "short_batches"
SHORT_SHARE = 0.5  # A step is short if it has no more than this share of a batch.
SHORT_STEPS = 4  # The status warns after this many short steps in a row.
ON_POLICY_ESS_GROUPS = 64  # This many groups of version 0 measure the effective sample size of a fresh batch.


class Waiting(NamedTuple):
    """Groups that a step may use, with all that the choice depends on."""

    rows: list[StoredGroup]
    ages: dict[Hash, int | None]
    # These workers are new or suspected, and share one limit in each batch. Each has its number of checked groups.
    restricted: dict[str, int]
    strangers: set[str]
    now: float
    unix: float


class BatchBuilder:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        groups: Groups,
        audits: AuditQueue,
        controller: Controller,
        pending: Callable[[], MadeStep | None] = lambda: None,
        is_called: Callable[[str], bool] = lambda worker: False,
    ) -> None:
        """`pending` returns the step that is being published. The next one starts from it, and can't use its groups.

        `is_called` tells whether this leader has asked a volunteer to generate.
        """
        self._is_called = is_called
        self._pending = pending
        self._context = context
        self._versions = versions
        self._groups = groups
        self._audits = audits
        self._controller = controller
        self._rules = batch_selection.rules_of(context.recipe)
        # The secret stays the same after a restart.
        self._secret = context.identity.sign(b"p2prl replay 1\0" + context.swarm)
        # Waits use the monotonic clock, so that a correction of the clock by NTP does not stop the steps.
        self.last_step_at = -math.inf
        self._num_short = 0
        self._num_since_new = 0  # This counts the groups in all batches since the last one with a new key's group.
        self._num_new_turns = 0  # This counts the batches that had a new key's group.
        # Groups of new keys that got a turn and still wait, as when their audit had to rebuild old weights first.
        self._had_turn: set[Hash] = set()
        self._entries: list[batch_selection.Entry] = []  # The last batch was chosen from these entries.
        self._waiting_since: dict[Hash, float] = {}
        self._first_seen: dict[Hash, int] = {}  # This maps each group to the head's step when it was first seen.
        self._queue: dict[str, None] = {}  # New workers are ordered by how long they have waited for a step.

    def _is_restricted(self, worker: str) -> bool:
        return self._context.trust.standing(worker).is_restricted

    @property
    def parent(self) -> Version:
        """The version that the next step starts from."""
        pending = self._pending()
        return self._versions.head if pending is None else pending.report.version

    @property
    def is_finished(self) -> bool:
        """Whether `parent` is the run's last version."""
        recipe = self._context.recipe
        pending = self._pending()
        num_unpublished = len(pending.step.groups) if pending and self.parent != self._versions.head else 0
        return recipe.learner.is_finished(
            recipe.progress(self.parent.step, self._versions.num_groups + num_unpublished)
        )

    def _from_parent(self, age: int | None) -> int | None:
        """Turn a staleness under the head into one under `parent`."""
        return None if age is None else age + (self._pending() is not None)

    def _unused(self) -> list[StoredGroup]:
        rows = self._groups.to_train()
        if shut_out := set(filter(self._context.shuts_out, {row.worker for row in rows})):
            self._groups.drop([row.id for row in rows if row.worker in shut_out], REMOVED)
            rows = self._groups.to_train()
        if (pending := self._pending()) is None:
            return rows
        used = {*pending.step.group_ids, *pending.screened_out}
        return [row for row in rows if row.id not in used]

    async def choose(self, equal_rewards: EqualRewards) -> tuple[batch_selection.Choice, Selection]:
        """Return the random batch and the screened one. A thread chooses, since thousands of groups may be waiting."""
        waiting = await self.waiting()
        rules = replace(self._rules, groups_per_step=self._controller.batch_size)

        def choose() -> batch_selection.Choice:
            candidates = self._entries = self.candidates(waiting)
            choice = batch_selection.choose(
                candidates, waiting.now, rules, since=self.last_step_at, secret=self._secret
            )
            is_resuming = any(entry.queued == FRONT and entry.id not in choice.dropped for entry in candidates)
            is_owed = is_resuming or self._num_since_new >= NEWCOMER_ONE_IN - 1
            return batch_selection.with_newcomer(choice, candidates, rules) if is_owed else choice

        choice = await asyncio.to_thread(choose)
        queue = self._queue_of(waiting, bool(choice.batch))
        backlog = sum(num for peer, num in self._groups.backlog().items() if not self._is_restricted(peer))
        candidates = self._candidates(choice.batch, equal_rewards)
        return choice, self._controller.screen(choice.batch, candidates, queue, self._context.now(), backlog)

    def waiting_of_new_keys(self) -> Counter[str]:
        """Count each new key's groups that the last batch could have taken."""
        return Counter(entry.worker for entry in self._entries if entry.is_new)

    def _queue_of(self, waiting: Waiting, has_batch: bool) -> Queue:
        supplied = (row for row in waiting.rows if not row.own and row.worker not in waiting.restricted)
        num_proven, num_new = batch_selection.num_usable(self._entries, self._rules)
        return Queue(
            supplied={row.id: row.num_answers for row in supplied},
            num_proven=num_proven,
            has_batch=has_batch,
            num_new=num_new,
            expired=[
                entry.id for entry in self._entries if not entry.is_new and (entry.age or 0) > self._rules.max_age
            ],
        )

    def _candidates(self, batch: tuple[Hash, ...], equal_rewards: EqualRewards) -> list[Candidate]:
        """Return the groups that compete in screening. Those of new keys don't, since their completions may be forged."""
        if self._context.recipe.learner.max_surplus == 1:
            return []
        valid_ages = range(self._rules.max_age + 1)
        proven = (entry for entry in self._entries if entry.age in valid_ages and not entry.is_new)
        eligible = [each for each in proven if not self._audits.is_due(each.id)]
        if all(each.worker == self._context.me for each in eligible):
            return []  # A lone leader that screened its own groups would slow its trainer.
        ordered = batch_selection.in_order(eligible, self._secret)
        head = self._versions.manifest(self._versions.head_id)
        reward_range = rewards.nonzero_range(rewards.range_in(head.metrics if head else {}))
        shares = {entry.id: rewards.share_of(entry.reward_mean, reward_range) for entry in self._entries}
        batch_mean = fmean([shares[group_id] for group_id in batch] or [0.0])

        def has_gradient(entry: batch_selection.Entry) -> bool:
            length = self._groups.mean_lengths.get(entry.id, 0.0)
            return entry.has_advantage or equal_rewards.give_gradient(shares[entry.id], length, batch_mean)

        return [Candidate(entry.id, entry.worker, has_gradient(entry)) for entry in ordered]

    async def load(self, group_ids: Sequence[Hash]) -> dict[Hash, Group]:
        """Read the groups of a batch. Other tasks run in between, since a large group takes milliseconds."""
        batch: dict[Hash, Group] = {}
        for group_id in group_ids:
            batch |= await self._groups.load_one(group_id)
            await asyncio.sleep(0)
        for group in batch.values():
            self._queue.pop(group.worker, None)
        of_new_keys = {group_id for group_id, group in batch.items() if self._is_restricted(group.worker)}
        has_new = bool(of_new_keys - self._had_turn)
        self._had_turn = set(self._groups.still_waiting(self._had_turn | of_new_keys))
        self._num_new_turns += has_new
        self._num_since_new = 0 if has_new else self._num_since_new + len(batch) - len(of_new_keys)
        return batch

    def record_step(self, num_groups: int) -> None:
        """Warn when step after step has far fewer groups than the recipe asks for."""
        wanted = self._rules.groups_per_step
        self._num_short = self._num_short + 1 if num_groups <= SHORT_SHARE * wanted else 0
        if self._num_short < SHORT_STEPS:
            self._context.log.clear(SHORT_NOTICE)
            return
        self._context.log.notice(
            SHORT_NOTICE,
            f"steps are made with too few groups, the last one with {num_groups} of {wanted}, so the run sees fewer "
            "prompts than planned and its gradients are noisier",
            "add workers, or raise learner.longest_wait_s or learner.max_in_flight with `p2prl recipe continue`",
        )

    def state_before(self) -> DeltaBase | None:
        """Return the weights of the head's parent, if they are here."""
        versions = self._versions
        if (head := versions.manifest(versions.head_id)) is None or not versions.has_state(head.parent):
            return None
        return DeltaBase(head.parent, str(versions.state_path(head.parent)))

    def ages(self, groups: Sequence[Group]) -> tuple[tuple[int, ...], ...]:
        """Return the ages of each group's versions."""
        age_of = self._versions.age_of
        return tuple(tuple(self._from_parent(age_of(version)) or 0 for version in group.versions) for group in groups)

    def waits(self, group_ids: Sequence[Hash]) -> list[int]:
        """Return for each waiting group how many versions were published since it arrived here."""
        arrivals = self._groups.arrivals(group_ids)
        earliest = min(arrivals.values(), default=math.inf)
        times = (manifest.published_at for _, manifest in self._versions.history())
        since = list(itertools.takewhile(lambda at: at > earliest, itertools.islice(times, self._rules.max_age)))
        return [sum(at > arrivals.get(group_id, math.inf) for at in since) for group_id in group_ids]

    def fresh(self, chosen: tuple[Hash, ...]) -> tuple[Group, ...]:
        """Return more waiting groups of version 0, up to ON_POLICY_ESS_GROUPS with the chosen ones.

        None is a new key's: nobody has audited its log-probs, which would set the size of all later steps.
        """
        trusted = (row for row in self._unused() if not self._is_restricted(row.worker))
        rows = (row for row in trusted if row.id not in chosen and row.version == self.parent)
        wanted = itertools.islice(rows, max(0, ON_POLICY_ESS_GROUPS - len(chosen)))
        return tuple(self._groups.load([row.id for row in wanted]).values())

    async def waiting(self) -> Waiting:
        rows = self._unused()
        valid_ages = range(self._rules.max_age + 1)
        first_ages = {version: self._versions.age_of(version) for version in {row.version for row in rows}}
        under_head = {
            row.id: first_ages[row.version] if first_ages[row.version] in valid_ages else self._groups.staleness(row)
            for row in rows
        }
        ages = {group_id: self._from_parent(age) for group_id, age in under_head.items()}
        # A group that only the pending step makes too old is left alone, since that step may yet be discarded.
        rows = [row for row in rows if ages[row.id] in valid_ages or under_head[row.id] not in valid_ages]
        rows = [row for row in rows if self._audits.may_choose(row.id) or ages[row.id] not in valid_ages]
        workers = list({row.worker for row in rows})
        restricted: dict[str, int] = {}
        strangers = set[str]()
        standing = self._context.trust.standing
        for start in range(0, len(workers), WORKERS_AT_ONCE):
            some = workers[start : start + WORKERS_AT_ONCE]
            restricted |= {worker: standing(worker).progress for worker in some if self._is_restricted(worker)}
            strangers.update(worker for worker in some if standing(worker).is_stranger)
            await asyncio.sleep(0)
        return Waiting(rows, ages, restricted, strangers, self._context.now(), self._context.unix())

    def candidates(self, waiting: Waiting) -> list[batch_selection.Entry]:
        known = self._waiting_since
        now = waiting.now
        unix = waiting.unix
        since = self._waiting_since = {
            row.id: known.get(row.id, now - max(0.0, unix - row.made_at)) for row in waiting.rows
        }
        head_step = self.parent.step
        self._first_seen = {row.id: self._first_seen.get(row.id, head_step) for row in waiting.rows}
        queue = self._queue | dict.fromkeys(row.worker for row in waiting.rows if row.worker in waiting.restricted)
        # A key whose group grew too old keeps its turn: otherwise the most distant ones would come last every time.
        for worker in [worker for worker in queue if worker not in waiting.restricted][:-MAX_ABSENT]:
            del queue[worker]
        self._queue = queue
        order = [worker for worker in queue if worker in waiting.restricted]
        # Every other turn is random, as a group may expire before its turn comes. This counts turns and not steps: with
        # small batches, new keys get a turn every second or fourth step, which could all be random ones.
        if self._num_new_turns % 2:
            order.sort(key=lambda worker: codec.content_hash(self._secret + f"{head_step} {worker}".encode()))
            num_waiting = Counter(row.worker for row in waiting.rows)
            order.sort(key=num_waiting.__getitem__)  # A newcomer that keeps to its quota goes before a flood.
        else:  # Most honest newcomers rest, so keys that come uncalled would take more than their share of the turns.
            order.sort(key=lambda worker: not self._is_called(worker))
        positions = {worker: position for position, worker in enumerate(order)}
        resuming = {group_id for group_id in self._had_turn if not self._audits.is_due(group_id)}
        return [
            batch_selection.Entry(
                id=row.id,
                worker=row.worker,
                age=waiting.ages[row.id],
                waiting_since=since[row.id],
                has_advantage=row.has_advantage,
                is_new=row.worker in waiting.restricted,
                queued=FRONT
                if row.id in resuming and row.worker in waiting.restricted
                else positions.get(row.worker, 0),
                num_checked=waiting.restricted.get(row.worker, 0),
                num_waited=head_step - self._first_seen[row.id],
                reward_mean=row.reward_mean,
                is_stranger=row.worker in waiting.strangers,
            )
            for row in waiting.rows
        ]
