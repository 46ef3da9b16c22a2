"""The worker's side of the rollout groups: what this node made, what the leader said about it, and how it ended.

The groups themselves are in the buffer (`store.py`), since this node may come to train on them. The buffer reports to this
ledger, which never calls it back.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, P2prlError
from p2prl.groups.outcomes import PASSED_OVER, QUEUE_S, SCREENED_OUT, UNDONE, Outcomes
from p2prl.groups.table import GroupTable, StoredGroup
from p2prl.records import Group, Hash, Version
from p2prl.versions.store import Versions

MAX_REASONS = 64  # different reasons for refusals that the leader may name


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
    def __init__(self, context: NodeContext, versions: Versions, table: GroupTable) -> None:
        self._context = context
        self._versions = versions
        self._table = table
        self.counts = Counts()
        self.outcomes = Outcomes(context.now())
        self._in_time: set[Hash] = set()  # our waiting groups that reached the leader with half of `max_age` to spare
        # Whether this node has the in-flight quota of new workers: a guess until the leader's verdicts arrive.
        self.is_new_worker = bool(context.rosters.founder) and not context.can_learn
        # Whether to generate, which a volunteer of a public swarm asks the leader. It is None until the first answer.
        self.is_on_duty: bool | None = None if self.is_new_worker else True
        if self.is_new_worker and table.was_released(context.rosters.founder):
            self.is_on_duty = False  # After a restart and in a successor, it loads no model before it is called.
        self.is_called = False  # The leader awaits this node's groups, however low the quota of new workers is.
        self.called_at_step = 0  # A node that is called back fetches this version before it generates.
        self.announce_at = 0.0  # when our waiting groups are announced again; 0: now, also those made a moment ago

    def next_counters(self, num: int) -> tuple[int, ...]:
        """Return numbers that no group of this node has had."""
        return self._table.next_counters(num)

    def num_waiting(self) -> int:
        return len(self._table.own_waiting())

    def announce_again_at(self, at: float) -> None:
        self.announce_at = at

    # -- what the leader says -----------------------------------------------------------------------------------------

    def leader_classified(self, is_new: bool) -> None:
        self.is_new_worker = is_new

    def set_duty(self, is_on_duty: bool, *, is_called: bool, step: int) -> None:
        """`step` is the leader's newest version, which a rollback may have lowered since the call."""
        self.called_at_step = step if self.is_on_duty is False else min(self.called_at_step, step)
        if is_on_duty != self.is_on_duty:
            with contextlib.suppress(P2prlError):  # If the disk fails, a restart only loads the model in vain.
                self._table.save_released(self._context.rosters.founder, not is_on_duty)
        self.is_on_duty = is_on_duty
        self.is_called = is_called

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

    def count_refusal(self, reason: str) -> None:
        refused = self.counts.refused
        if len(refused) >= MAX_REASONS and reason not in refused:
            raise BadRecord("too many kinds of refusal")
        refused[reason] = refused.get(reason, 0) + 1

    # -- what the buffer reports --------------------------------------------------------------------------------------

    def count_made(self, group: Group) -> None:
        self.counts.groups += 1
        self.counts.completions += len(group.trajectories)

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
            elif reason != UNDONE:
                self.outcomes.lost(reason)

    def grew_too_old(self, num: int) -> None:
        self.counts.too_old += num

    def expire(self) -> None:
        self._in_time = {row.id for row in self._table.unused(self._in_time)}
