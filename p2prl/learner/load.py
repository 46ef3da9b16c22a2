"""Measures the leader's work beside its steps, which is downloading and scoring groups, and names the bottleneck."""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean

from p2prl.allocation import bottleneck
from p2prl.allocation.controller import Controller
from p2prl.allocation.shifts import Volunteer
from p2prl.allocation.supply import SUPPLY_HISTORY
from p2prl.core.context import NodeContext
from p2prl.groups.reward_queue import SLOW_NOTICE
from p2prl.groups.store import Groups
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.records import Group

NEARLY = 0.7  # The status counts the bound on scoring as reached from this share of it.


class LeaderLoad:
    def __init__(self, context: NodeContext, groups: Groups, scoring_s: Callable[[], float]) -> None:
        """`scoring_s` returns the CPU time that scoring has taken so far, divided by this node's cores."""
        self._context = context
        self._groups = groups
        self._scoring_s = scoring_s
        self._scoring_before_s: float | None = None
        # Each entry has a step's share of own groups, and the unscored and unpulled batches.
        self._recent = deque[tuple[float, float, float]](maxlen=SUPPLY_HISTORY)

    def interrupt(self) -> None:
        self._scoring_before_s = None

    def take_scoring_s(self) -> float:
        """Return the time that scoring has taken since the last call."""
        total_s = self._scoring_s()
        before_s = total_s if self._scoring_before_s is None else self._scoring_before_s
        self._scoring_before_s = total_s
        return max(0.0, total_s - before_s)  # The total falls when a process ends.

    def find_bottleneck(
        self,
        controller: Controller,
        trained: Sequence[Group],
        num_screened_out: int,
        num_learners: int,
        resting: Sequence[Volunteer],
    ) -> int:
        """Return the code of the bottleneck. Call this once after each step."""
        context = self._context
        learner = context.recipe.learner
        supply = controller.supply
        num_unpulled = self._groups.pulls.num_waiting()
        num_unscored = max(0, self._groups.backlog().total() - num_unpulled)
        own_share = fmean(group.worker == context.me for group in trained)
        per_step = controller.batch_size / supply.gradient_share  # A search uses up more groups than it trains on.
        self._recent.append((own_share, num_unscored / per_step, num_unpulled / per_step))
        own_share, unscored, unpulled = map(fmean, zip(*self._recent, strict=True))
        # The groups that this step has used still count as waiting.
        waiting = self._groups.to_train()
        num_waiting = sum(not context.trust.standing(row.worker).is_restricted for row in waiting)
        # Groups that wait for their rewards count as supply, so they hold the workers back while batches lack gradients.
        holds_search_back = supply.lacks_gradients and not controller.lacks_searchers and unscored >= 1
        signals = bottleneck.LoadSignals(
            idle_share=supply.idle_share,
            own_share=own_share,
            unscored=unscored,
            unpulled=unpulled,
            is_scoring_full=holds_search_back
            or supply.affordable * NEARLY <= supply.batches_per_step
            or SLOW_NOTICE in context.log.notices,
            can_select_more=controller.lacks_searchers,
            uses_surplus=learner.max_surplus > 1,
            ready=(num_waiting - len(trained) - num_screened_out) * supply.gradient_share / len(trained),
            is_capped=supply.is_capped,
            is_barren=supply.is_barren,
            may_share=context.recipe.plans_sharing,
            is_shared=num_learners > 1,
            is_starved=supply.shortage_s > 0,
            newcomers_wait=any(each.is_new for each in resting)
            or len(waiting) - num_waiting > 2 * controller.batch_size / NEWCOMER_ONE_IN,
        )
        return bottleneck.find(signals)
