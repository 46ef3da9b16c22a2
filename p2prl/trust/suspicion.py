"""Decide which importance ratios from committee members the leader must recompute."""

import math
from collections.abc import Callable, Sequence

from p2prl.records import Hash, PartReceipt
from p2prl.step_records import Ratios, StepInput
from p2prl.trust.audits import LOG_SUSPECT_LIMIT
from p2prl.trust.logprob_check import LOG_LIMIT, MAX_WORKERS, LogprobCheck, updated_statistic

NUM_RECOMPUTED_GROUPS = 32  # of a suspect worker to recompute; more while the leader's own statistic stays high


class WorkerSuspicion:
    """Ensures that only log importance ratios which the leader computed itself count against a worker. No I/O.

    Ratios that committee members report go through the log-prob test too, but a failure only puts the worker under watch.
    The leader then recomputes the partial gradient with that group, and those with the worker's next groups.

    A member can't frame a worker, not even with true ratios. It can choose the group that starts the watch, and high
    ratios of chosen groups would add up. So that group counts only if it is proof by itself, while all later ones count.
    """

    def __init__(
        self,
        me: str,
        logprobs: LogprobCheck,
        check_logprobs: Callable[[str, Hash, Sequence[float]], None],
    ) -> None:
        """`check_logprobs` feeds a worker's ratios to `logprobs`, the leader's own test, and acts on its result."""
        self._me = me
        self._logprobs = logprobs
        self._check_logprobs = check_logprobs
        self._claimed_check = LogprobCheck()
        self._watched: dict[str, int] = {}  # by worker: groups left to recompute
        self._suspect: set[Hash] = set()  # this step's groups whose reported ratios failed the test
        self._recomputed: dict[Hash, Sequence[float]] = {}

    def begin(self) -> None:
        self._suspect = set()
        self._recomputed = {}

    def must_recompute(self, unit: StepInput, claimed: Ratios) -> bool:
        """Test the log ratios that a partial gradient reports, and return whether the leader must recompute them."""
        for group, group_id, ratios in zip(unit.groups, unit.group_ids, claimed, strict=False):
            if self._claimed_check.is_implausible(group.worker, ratios):
                self._suspect.add(group_id)
        return not self._suspect.isdisjoint(unit.group_ids) or any(
            group.worker in self._watched for group in unit.groups
        )

    def scored(self, unit: StepInput, ratios: Ratios) -> None:
        self._recomputed.update(zip(unit.group_ids, ratios, strict=True))

    def assess(self, step: StepInput, receipts: Sequence[PartReceipt], reported: Ratios) -> None:
        """Test the workers of a step that was made. Without receipts, the leader computed all of it."""
        ours = [receipt.member == self._me for receipt in receipts for _ in range(receipt.num_groups)] or [True] * len(
            reported
        )
        suspects = []
        for group, group_id, claimed, is_ours in zip(step.groups, step.group_ids, reported, ours, strict=True):
            worker = group.worker
            ratios = claimed if is_ours else self._recomputed.get(group_id, ())
            if is_ours or worker in self._watched or updated_statistic(-math.inf, ratios) > LOG_LIMIT:
                self._check_logprobs(worker, group_id, ratios)
            if worker in self._watched:
                self._watched[worker] -= 1
                if self._watched[worker] <= 0 and self._logprobs.log_statistic(worker) <= LOG_SUSPECT_LIMIT:
                    del self._watched[worker]
            if group_id in self._suspect:
                suspects.append(worker)
        watched = self._watched | dict.fromkeys(suspects, NUM_RECOMPUTED_GROUPS)
        self._watched = dict([*watched.items()][-MAX_WORKERS:])
