"""Score rollout groups in a swarm with reward code, whose workers send them unscored.

Reward code is the recipe's own Python reward functions, which only learners run. New keys are workers without a track
record. The standby is next in line to lead, and the committee helps the leader compute gradients.

    worker ── group ──> leader: admission ──> ScoringLoop ──> signed Rewards ──> training
                                                                    │
    workers, standby, committee, `p2prl answers`  <── RewardExchange ┘

A failure of the reward code is never a worker's fault. It counts against a group only while the code works for others, so
groups outlast a judge's outage. `scoring_schedule` shares the time between workers.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import end_tasks
from p2prl.environments.messages import ScoringItem, scoring_item_of
from p2prl.errors import BadRecord, P2prlError, PeerError, StoreError
from p2prl.founder_code.totals import GroupScores, unscored
from p2prl.groups.episodes.records import receipt_of, scores_of
from p2prl.groups.reward_probes import RewardProbes
from p2prl.groups.scoring_schedule import Breaker, Shares, Turn
from p2prl.groups.store import Groups
from p2prl.groups.table import StoredGroup
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.store import Leadership
from p2prl.records import Hash, Rewards, Wire
from p2prl.runtime import codec

METHOD = "rewards"
MAX_ASKED = 256
ASK_TIMEOUT_S = 30.0
STANDBY_ASKS_S = 1.0
WORKER_ASKS_S = 10.0
IDLE_S = 0.5
ATTEMPTS = 4  # A group is dropped after so many failures, provided that other groups succeed meanwhile.
RETRY_S = 5.0
NOTICE = "reward_failed"
SLOW_NOTICE = "reward_slow"
SLOW_AFTER_S = 60.0  # of more time with all slots taken than with a free one
_PROBE = b""  # in place of a group's id
CLEAR_AFTER = 32  # consecutive groups without a failure that clear the notice


class RewardsRequest(Wire, frozen=True):
    ids: Annotated[tuple[Hash, ...], Meta(max_length=MAX_ASKED)]


class RewardExchange:
    """Serves this node's reward records, and fetches the leader's."""

    def __init__(self, context: NodeContext, leadership: Leadership, groups: Groups) -> None:
        self._context = context
        self._leadership = leadership
        self._groups = groups
        context.transport.serve_stream(METHOD, self._serve)

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        for group_id in codec.decode(body, RewardsRequest).ids:
            if signed := self._groups.signed_rewards(group_id):
                yield signed

    async def fetch(self, leader: str, group_ids: Sequence[Hash]) -> dict[Hash, Rewards]:
        """Return the records that `leader` has, and keep those of groups that are here. Raises PeerError.

        The current leader is authoritative: its record replaces ours, even if an earlier leader signed it.
        """
        records: dict[Hash, Rewards] = {}
        for start in range(0, len(group_ids), MAX_ASKED):
            asked = tuple(group_ids[start : start + MAX_ASKED])
            body = codec.encode(RewardsRequest(asked))
            max_bytes = len(asked) * codec.limit_of(Rewards)
            async for signed in self._context.transport.stream(leader, METHOD, body, max_bytes=max_bytes):
                record = codec.verify_record(signed, Rewards, self._context.swarm).record
                if record.group_id not in asked or record.group_id in records:
                    raise BadRecord("sent rewards that were not asked for", peer=leader)
                self._groups.keep_rewards(record, signed)
                records[record.group_id] = record
        return records

    async def run(self) -> None:
        """Poll the leader for the rewards of the groups that are stored here."""
        leadership = self._leadership
        while True:
            await asyncio.sleep(STANDBY_ASKS_S if leadership.stands_by() else WORKER_ASKS_S)
            leader = leadership.leader
            if leader in ("", self._context.me) or self._context.pause.saves_traffic:
                continue
            if not (wanted := self._groups.take_wanted_rewards(MAX_ASKED)):
                continue
            try:
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    await self.fetch(leader, wanted)
            except PeerError as error:
                self._context.log.blame(error, leader)
            except TimeoutError:
                self._context.log.debug("the leader was too slow to send rewards")


class _Retry(NamedTuple):
    at: float = 0.0
    num_failures: int = 0  # those that count against the group
    num_successes: int = -1  # of all groups, when this one failed last


class ScoringLoop:
    """Scores admitted groups while this node leads, several at once. `step` returns that of the newest version."""

    def __init__(
        self,
        context: NodeContext,
        leadership: Leadership,
        groups: Groups,
        verdicts: Verdicts,
        environment: EnvironmentPort,
        step: Callable[[], int],
    ) -> None:
        self._context = context
        self._leadership = leadership
        self._groups = groups
        self._verdicts = verdicts
        self._environment = environment
        self._step = step
        self._shares = Shares(lambda worker: context.trust.standing(worker).is_restricted)
        self._breaker = Breaker()
        self._probes = RewardProbes(context, environment)
        self._retries: dict[Hash, _Retry] = {}
        self._running: dict[Hash, asyncio.Task] = {}
        self._known_good: ScoringItem | None = None  # the last group that was scored
        self._is_known_to_work = False  # since a success, until a probe or a proven worker's group fails
        self._num_clean = 0
        self._busy_s = 0.0

    async def run(self) -> None:
        now = self._context.now
        try:
            while True:
                self._groups.arrived_unscored.clear()
                for group_id in [group_id for group_id, task in self._running.items() if task.done()]:
                    self._running.pop(group_id).result()
                rows = self._groups.to_score() if self._leadership.leads and not self._context.pause.reason else []
                if not self._leadership.leads:  # it scores nothing now, so no success would ever clear the notice
                    self._context.log.clear(NOTICE)
                self._retries = {row.id: self._retries[row.id] for row in rows if row.id in self._retries}
                due = [row for row in rows if row.id not in self._running and self._retry(row).at <= now()]
                if self._breaker.is_down:
                    self._probe(due)
                else:
                    self._fill_slots(due)
                is_busy = not self._has_free_slot and not self._breaker.is_down
                began_at = now()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._groups.arrived_unscored.wait(), IDLE_S)
                self._report_load(is_busy, now() - began_at, len(rows))
        finally:
            await end_tasks(self._running.values())
            self._running.clear()

    @property
    def _has_free_slot(self) -> bool:
        return len(self._running) < self._environment.num_reward_slots

    def _retry(self, row: StoredGroup) -> _Retry:
        return self._retries.get(row.id, _Retry())

    def _fill_slots(self, rows: Sequence[StoredGroup], limit: int | None = None) -> None:
        """Start to score groups; of each worker, the first in `rows`."""
        by_worker: dict[str, list[StoredGroup]] = {}
        for row in rows:
            by_worker.setdefault(row.worker, []).append(row)
        num_slots = self._environment.num_reward_slots
        for _ in range(limit or num_slots - len(self._running)):
            workers = [worker for worker, waiting in by_worker.items() if waiting]
            if (turn := self._shares.begin(workers, num_slots, self._context.now())) is None:
                return
            row = by_worker[turn.worker].pop(0)
            self._start(row.id, self._take_turn(turn, row))

    def _probe(self, rows: Sequence[StoredGroup]) -> None:
        """Try in turn a group that was scored before, since all that wait may be at fault, and one that waits."""
        now = self._context.now()
        if not rows or now < self._breaker.probe_at or not self._has_free_slot or _PROBE in self._running:
            return
        self._breaker.probed(now)
        if self._known_good is not None and self._breaker.num_probes % 2:
            self._start(_PROBE, self._call(self._known_good))
        else:  # groups that have not failed yet come first, except in every other such probe
            has_failed = [row for row in rows if row.id in self._retries and self._breaker.num_probes % 4 in (1, 2)]
            self._fill_slots(sorted(has_failed or rows, key=self._retry), limit=1)

    def _start(self, group_id: Hash, work: Coroutine) -> None:
        self._running[group_id] = asyncio.create_task(work, name="score a group")
        self._running[group_id].add_done_callback(lambda task: self._groups.arrived_unscored.set())

    async def _take_turn(self, turn: Turn, row: StoredGroup) -> None:
        now = self._context.now
        began_at = now()
        scores = None
        try:
            scores = await self._score(row)
        finally:
            took_s = now() - began_at - (scores.queued_s if scores else 0.0)
            self._shares.end(turn, took_s, self._environment.num_reward_slots, now())

    async def _score(self, row: StoredGroup) -> GroupScores | None:
        if (group := (await self._groups.load_one(row.id)).get(row.id)) is None:
            return None
        retry = self._retry(row)
        step = self._step()
        item = replace(scoring_item_of(group), step=step)
        if group.receipt:  # its host has scored the live environments, which can't be repeated
            scores = scores_of(receipt_of(group))
        else:
            scores = await self._call(item, is_of_new_key=self._context.trust.standing(row.worker).is_new)
        self._report(scores)
        await self._probes.examine(item, scores)
        if not self._leadership.leads or not self._groups.still_waiting([row.id]):
            return scores
        num_failures = retry.num_failures + (self._breaker.num_successes > retry.num_successes)
        if not scores.is_unscored:
            record = Rewards(
                group_id=row.id, totals=scores.totals, values=scores.values, errors=scores.errors, step=step
            )
            self._groups.keep_rewards(record, self._context.sign_record(record))
        elif scores.failure and num_failures < ATTEMPTS and not group.receipt:
            self._retries[row.id] = _Retry(self._context.now() + RETRY_S, num_failures, self._breaker.num_successes)
        else:
            self._verdicts.refuse(row.worker, row.id, "unscored", scores.errors[0])
        return scores

    async def _call(self, item: ScoringItem, *, is_of_new_key: bool = False) -> GroupScores:
        """Keys cost nothing, so a new one's failing groups alone must not unseat a leader whose reward code has worked."""
        try:
            scores = await self._environment.run_reward_code(item)
        except StoreError:
            raise
        except P2prlError as error:  # no process starts
            scores = unscored(len(item.completions), 0, str(error))
        if not scores.is_unscored:
            self._breaker.succeeded()
            self._context.fitness.worked("score")
            self._known_good = item
            self._is_known_to_work = True
        elif scores.failure:
            self._breaker.failed()
            self._is_known_to_work &= is_of_new_key
            if not self._is_known_to_work:
                self._context.fitness.failed("score", scores.failure)
        return scores

    def _report(self, scores: GroupScores) -> None:
        log = self._context.log
        fix = "p2prl generate RECIPE shows the rewards without a swarm; what the file prints is in children.log"
        why = scores.failure or (scores.errors[0] if scores.is_unscored else "")
        self._num_clean = 0 if why or scores.warning else self._num_clean + 1
        if why and self._breaker.is_down:
            log.notice(NOTICE, f"the reward code fails: {why}. Groups are kept until it works again", fix, "error")
        elif why:
            log.notice(NOTICE, f"the reward code fails: {why}. Such completions are not trained on", fix)
        elif scores.warning:
            log.notice(NOTICE, scores.warning, fix)
        elif self._num_clean >= CLEAR_AFTER:
            log.clear(NOTICE)

    def _report_load(self, is_busy: bool, elapsed_s: float, num_waiting: int) -> None:
        self._busy_s = min(SLOW_AFTER_S, max(0.0, self._busy_s + (elapsed_s if is_busy else -elapsed_s)))
        if self._busy_s == SLOW_AFTER_S:
            self._context.log.notice(
                SLOW_NOTICE,
                f"scoring limits the training: the reward code takes {self._shares.group_s:.1f} s for a group, up to "
                f"{self._environment.num_reward_slots} are scored at once, and {num_waiting} wait",
                "raise the settings reward.concurrency and reward.memory, or call the judge from an async function",
            )
        elif not self._busy_s:
            self._context.log.clear(SLOW_NOTICE)
