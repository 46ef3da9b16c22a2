"""The leader's account of the workers' supply: it sizes the pools, rests its own engine, and names the bottleneck."""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean

from p2prl.core.context import NodeContext
from p2prl.groups.reward_queue import SLOW_NOTICE
from p2prl.groups.store import Groups
from p2prl.groups.table import StoredGroup
from p2prl.leadership import bottleneck
from p2prl.leadership.pool_size import REMEMBERED, PoolSizer
from p2prl.records import Group, Hash


class Surplus:
    def __init__(self, context: NodeContext, groups: Groups, scoring_s: Callable[[], float]) -> None:
        """`scoring_s` returns the CPU time that scoring has taken so far, divided by this node's cores."""
        self._context = context
        self._groups = groups
        self._scoring_s = scoring_s
        self._scoring_before_s: float | None = None
        self._sizer = PoolSizer(context.recipe)
        self._seen: set[Hash] = set()
        self._recent = deque[tuple[float, float, float]](maxlen=REMEMBERED)  # own share, unscored, unpulled

    def observe(self, supplied: Sequence[StoredGroup], step: int, has_batch: bool) -> None:
        """Take the waiting groups of other, proven workers, each time that the learner looks for a batch at a step."""
        new = [(row.num_answers, max(0, step - row.version.step)) for row in supplied if row.id not in self._seen]
        self._seen = {row.id for row in supplied}
        self._sizer.observe(new, len(supplied), has_batch, self._context.now())

    def interrupt(self) -> None:
        """Note that this node makes no steps for now. As part of a step, that time would prolong the leader's rest."""
        self._sizer.interrupt()
        self._scoring_before_s = None

    def screening(self, pool_size: int) -> float:
        """Return how many groups to ask for, for each batch slot."""
        learner = self._context.recipe.learner
        return learner.screening if learner.surplus == 1 else self._sizer.screening(pool_size)

    def num_spare(self, pool_size: int, num_waiting: int) -> int:
        return self._sizer.num_spare(pool_size, num_waiting)

    @property
    def leader_rests(self) -> bool:
        return self._context.recipe.learner.surplus > 1 and self._sizer.is_supplied(self._context.now())

    def after_step(self, pool_size: int, trained: Sequence[Group], num_screened_out: int) -> tuple[int, int]:
        """Return the pool size under the new version, and the code of the bottleneck. `pool_size` is its parent's."""
        context = self._context
        learner = context.recipe.learner
        total_s = self._scoring_s()
        before_s = total_s if self._scoring_before_s is None else self._scoring_before_s
        self._scoring_before_s = total_s
        # The total falls when a process ends.
        size = self._sizer.after_step(pool_size, max(0.0, total_s - before_s), context.now())
        num_unpulled = self._groups.num_unpulled()
        num_unscored = max(0, self._groups.backlog().total() - num_unpulled)
        own_share = fmean(group.maker == context.me for group in trained)
        self._recent.append((own_share, num_unscored / learner.groups_per_step, num_unpulled / learner.groups_per_step))
        own_share, unscored, unpulled = map(fmean, zip(*self._recent, strict=True))
        # The groups that this step has used still count as waiting.
        num_waiting = sum(not context.trust.standing(row.maker).is_restricted for row in self._groups.to_train())
        signs = bottleneck.Signs(
            idle_share=self._sizer.idle_share,
            own_share=own_share,
            unscored=unscored,
            unpulled=unpulled,
            is_scoring_full=self._sizer.is_scoring_costly or SLOW_NOTICE in context.log.notices,
            are_pools_late=self._sizer.is_late,
            can_select_more=self._sizer.can_use_more,
            uses_surplus=learner.max_screening > 1,
            ready=num_waiting / (len(trained) + num_screened_out) - 1,
        )
        return size, bottleneck.find(signs)
