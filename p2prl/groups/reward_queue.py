"""Score rollout groups in a swarm with reward code, whose workers send them unscored.

Reward code is the recipe's own Python reward functions, which only learners run. New keys are workers without a track
record. The standby is next in line to lead, and the committee helps the leader compute gradients.

    worker ── group ──> leader: admission ──> ScoringLoop ──> signed Rewards ──> training
                                                                    │
    workers, standby, committee, `p2prl answers`  <── RewardExchange ┘

A failure of the reward code is never a worker's fault. New keys get a bounded share of the scoring time, since a completion
can be written to make that code slow.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.messages import scoring_item_of
from p2prl.environments.rewards.totals import GroupScores
from p2prl.errors import BadRecord, P2prlError, PeerError, StoreError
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
NEW_KEYS_SHARE = 0.25  # of the scoring time
ATTEMPTS = 2
RETRY_S = 5.0
NOTICE = "reward_failed"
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
            if leader in ("", self._context.me) or not (wanted := self._groups.take_wanted_rewards(MAX_ASKED)):
                continue
            try:
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    await self.fetch(leader, wanted)
            except PeerError as error:
                self._context.log.blame(error, leader)
            except TimeoutError:
                self._context.log.debug("the leader was too slow to send rewards")


class ScoringLoop:
    """Scores admitted groups while this node leads, taking turns among their workers."""

    def __init__(
        self,
        context: NodeContext,
        leadership: Leadership,
        groups: Groups,
        verdicts: Verdicts,
        environment: EnvironmentPort,
    ) -> None:
        self._context = context
        self._leadership = leadership
        self._groups = groups
        self._verdicts = verdicts
        self._environment = environment
        self._failures = Counter[Hash]()
        self._retry_at: dict[Hash, float] = {}
        self._new_keys_at = 0.0  # when groups of new workers may be scored again
        self._num_clean = 0

    async def run(self) -> None:
        while True:
            self._groups.arrived_unscored.clear()
            rows = self._groups.to_score() if self._leadership.leads and not self._context.pause.reason else []
            waiting = {row.id for row in rows}
            self._retry_at = {group_id: at for group_id, at in self._retry_at.items() if group_id in waiting}
            self._failures = Counter({group_id: self._failures[group_id] for group_id in self._retry_at})
            if not await self._round(rows):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._groups.arrived_unscored.wait(), IDLE_S)

    async def _round(self, rows: Sequence[StoredGroup]) -> bool:
        """Score the oldest group of each worker; return whether there was any."""
        now = self._context.now
        oldest: dict[str, StoredGroup] = {}
        for row in rows:
            if self._retry_at.get(row.id, 0.0) <= now():
                oldest.setdefault(row.maker, row)
        has_scored = False
        for worker, row in oldest.items():
            is_new = worker != self._context.me and self._verdicts.is_new(worker)
            if not self._leadership.leads or (is_new and now() < self._new_keys_at):
                continue
            began = now()
            await self._score(row)
            has_scored = True
            if is_new:
                # A token bucket, in which at most 1 s of idle time is saved up.
                self._new_keys_at = max(self._new_keys_at, began - 1.0) + (now() - began) / NEW_KEYS_SHARE
        return has_scored

    async def _score(self, row: StoredGroup) -> None:
        if (group := (await self._groups.load_one(row.id)).get(row.id)) is None:
            return
        try:
            scores = await self._environment.run_reward_code(scoring_item_of(group))
        except StoreError:
            raise
        except P2prlError as error:  # no process starts; the groups wait for one
            self._notice(str(error), "error")
            await asyncio.sleep(RETRY_S)
            return
        self._report(scores)
        if not scores.is_unscored:
            record = Rewards(group_id=row.id, totals=scores.totals, values=scores.values, errors=scores.errors)
            self._groups.keep_rewards(record, self._context.sign_record(record))
            return
        self._failures[row.id] += 1
        if scores.failure and self._failures[row.id] < ATTEMPTS:  # a judge behind an API may answer next time
            self._retry_at[row.id] = self._context.now() + RETRY_S
        else:
            self._verdicts.refuse(row.maker, row.id, "unscored", scores.errors[0])

    def _report(self, scores: GroupScores) -> None:
        if why := scores.failure or (scores.errors[0] if scores.is_unscored else ""):
            self._num_clean = 0
            self._notice(f"{why}. Such completions are not trained on", "warning")
            return
        self._num_clean += 1
        if self._num_clean >= CLEAR_AFTER:
            self._context.log.clear(NOTICE)

    def _notice(self, why: str, level: str) -> None:
        fix = "p2prl generate RECIPE shows the rewards without a swarm; what the file prints is in children.log"
        self._context.log.notice(NOTICE, f"the reward code fails: {why}", fix, level)
