"""The worker's side of the rollout groups: what this node made, what the leader said about it, and how it ended.

The groups themselves are in the buffer (`store.py`), since this node may come to train on them. It reports their ends here.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord
from p2prl.groups.outcomes import PASSED_OVER, QUEUE_S, SCREENED_OUT, Outcomes
from p2prl.groups.table import GroupTable, StoredGroup
from p2prl.records import Group, GroupHeader, Hash, Version
from p2prl.runtime import codec
from p2prl.versions.store import Versions

if TYPE_CHECKING:
    from p2prl.groups.store import Groups

MAX_REASONS = 64  # different reasons for refusals that the leader may name
LARGE_TOKENS = 2**14  # larger groups are signed in a thread


@dataclass
class Counts:
    """Counted since this daemon started."""

    groups: int = 0  # made here
    carried_over: int = 0  # made before this start, and still waiting then
    completions: int = 0
    admitted: int = 0  # our groups that the leader admitted
    too_old: int = 0  # our groups that we gave up before a step used them
    refused: dict[str, int] = field(default_factory=dict)  # our groups that the leader refused, by reason


class Outbox:
    def __init__(self, context: NodeContext, versions: Versions, table: GroupTable, buffer: "Groups") -> None:
        self._context = context
        self._versions = versions
        self._table = table
        self._buffer = buffer
        self.counts = Counts()
        self.outcomes = Outcomes(context.now())
        self._in_time: set[Hash] = set()  # our waiting groups that reached the leader with half of `max_age` to spare
        # Whether this node has the in-flight quota of new workers: a guess until the leader's verdicts arrive.
        self.is_new_worker = bool(context.rosters.founder) and not context.can_learn
        self.announce_at = 0.0  # when our waiting groups are announced again; 0: now, also those made a moment ago

    def next_counters(self, num: int) -> tuple[int, ...]:
        """Return numbers that no group of this node has had."""
        return self._table.next_counters(num)

    async def keep(self, group: Group) -> GroupHeader | None:
        """Like `made`, but sign a large group in a thread."""
        if sum(len(trajectory.completion.token_ids) for trajectory in group.trajectories) <= LARGE_TOKENS:
            return self.made(group)
        await self._buffer.make_room()
        return self.made(group, await asyncio.to_thread(self._context.sign_record, group))

    def made(self, group: Group, signed: bytes = b"") -> GroupHeader | None:
        """Save a group generated here and return its header; None when it is too large for the swarm."""
        signed = signed or self._context.sign_record(group)
        if len(signed) > codec.limit_of(Group):
            why = f"it has {len(signed)} bytes, over the limit of {codec.limit_of(Group)}"
            fix = "run a recipe with smaller groups or shorter completions"
            self._context.log.warning("a group made here is too large for the swarm and was dropped", why=why, fix=fix)
            return None
        header = self._buffer.add(group, codec.signed_id(signed), signed, "own")
        self.counts.groups += 1
        self.counts.completions += len(group.trajectories)
        return header

    def waiting(self) -> list[StoredGroup]:
        """Return our groups that are in no manifest yet, and drop those that are too old to be trained on."""
        return self._buffer.drop_stale(self._table.own_waiting())

    def num_waiting(self) -> int:
        return len(self._table.own_waiting())

    def announce_again_at(self, at: float) -> None:
        self.announce_at = at

    # -- what the leader says -----------------------------------------------------------------------------------------

    def leader_classified(self, is_new: bool) -> None:
        self.is_new_worker = is_new

    def leader_replied(self, leader: str, is_quarantined: bool) -> None:
        self.outcomes.quarantined_by = leader if is_quarantined else ""

    def leader_admitted(self, num: int) -> None:
        """Count groups of ours that the leader took."""
        self.counts.admitted += num
        self.outcomes.admitted_at = self._context.now()

    def admitted_at(self, group_id: Hash, newest: Version) -> None:
        """Record that the leader had our group by version `newest`. If that was early, an expiry is not our fault."""
        for row in self._table.unused([group_id]):
            if 2 * (newest.step - row.version.step) <= self._context.recipe.learner.max_age:
                self._in_time.add(group_id)

    def leader_refused(self, group_id: Hash, reason: str) -> None:
        """Count a refusal by the leader, and give the group up unless the reason says nothing against it."""
        refused = self.counts.refused
        row = self._table.get(group_id)
        if reason == "duplicate" or (row is not None and row.state == "dropped" and row.reason == reason):
            return  # the latter was counted when this node dropped it
        if reason == SCREENED_OUT:  # by a version that this node has not seen
            self._buffer.drop(self._buffer.still_waiting([group_id]), reason)
            return
        if len(refused) >= MAX_REASONS and reason not in refused:
            raise BadRecord("too many kinds of refusal")
        refused[reason] = refused.get(reason, 0) + 1
        if reason == "quarantined":
            return
        if row is not None and row.own and row.state in ("own", "admitted"):
            self._buffer.give_up((group_id,), "dropped", reason[:64])

    # -- what the buffer reports --------------------------------------------------------------------------------------

    def count_carried_over(self) -> None:
        self.counts.carried_over = self.num_waiting()

    def trained(self, own: Sequence[StoredGroup]) -> None:
        """Take a new head, whose versions were trained on these groups of ours."""
        head = self._versions.manifest(self._versions.head_id)
        self.outcomes.saw_version(head.metrics.get(QUEUE_S, 0.0) if head else 0.0)
        for row in own:
            self.outcomes.trained(self._context.now(), self._context.unix() - row.made_at)

    def gave_up(self, own: Sequence[StoredGroup], reason: str) -> None:
        for row in own:
            if reason == SCREENED_OUT:
                self.outcomes.screened_out(self._context.now(), self._context.unix() - row.made_at)
            elif reason == "too_old" and (row.id in self._in_time or self._versions.leader == self._context.me):
                self.outcomes.lost(PASSED_OVER)
            else:
                self.outcomes.lost(reason)

    def grew_too_old(self, num: int) -> None:
        self.counts.too_old += num

    def expire(self) -> None:
        self._in_time = set(self._buffer.still_waiting(self._in_time))
