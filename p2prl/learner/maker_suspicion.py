"""Decides which log ratios of a step count against a maker: only those that the leader has computed itself. No I/O.

In: the log ratios that parts tell, and those of parts that the leader computed again. Out: the parts to compute again;
log ratios for `Verdicts`.

What members tell goes through the makers' test too, but there it only raises a suspicion. Then the leader computes the part
with that group again, and those with the maker's next groups.

Invariant: a member can't frame a maker, not even with true ratios. It can choose the group that raises the suspicion, and
high ratios of chosen groups would add up. So that group counts only if it is proof by itself, and the next ones all count.
"""

import math
from collections.abc import Sequence

from p2prl.groups.audits import SUSPICION
from p2prl.groups.logprob_check import LOG_LIMIT, MAX_MAKERS, LogprobCheck, after
from p2prl.groups.verdicts import Verdicts
from p2prl.records import Hash, PartReceipt
from p2prl.step_records import Ratios, StepInput

WATCHED = 32  # groups after a suspicion; more while the leader's own test has one


class MakerSuspicion:
    def __init__(self, me: str, verdicts: Verdicts) -> None:
        self._me, self._verdicts, self._told = me, verdicts, LogprobCheck()
        self._watched: dict[str, int] = {}  # makers, with the groups that are left
        self._suspect: set[Hash] = set()  # groups of this round
        self._scored: dict[Hash, Sequence[float]] = {}

    def begin(self) -> None:
        self._suspect, self._scored = set(), {}

    def is_to_score(self, lot: StepInput, told: Ratios) -> bool:
        """Take the log ratios that a part tells, and return whether the leader must have its own."""
        for group, group_id, ratios in zip(lot.groups, lot.group_ids, told, strict=False):
            if self._told.is_implausible(group.maker, ratios):
                self._suspect.add(group_id)
        return not self._suspect.isdisjoint(lot.group_ids) or any(group.maker in self._watched for group in lot.groups)

    def scored(self, lot: StepInput, ratios: Ratios) -> None:
        self._scored.update(zip(lot.group_ids, ratios, strict=True))

    def judge(self, step: StepInput, receipts: Sequence[PartReceipt], reported: Ratios) -> None:
        """Test the makers of a step that was made. Without receipts, the leader computed all of it."""
        ours = [each.member == self._me for each in receipts for _ in range(each.num_groups)] or [True] * len(reported)
        suspects = []
        for group, group_id, told, is_ours in zip(step.groups, step.group_ids, reported, ours, strict=True):
            maker, ratios = group.maker, told if is_ours else self._scored.get(group_id, ())
            if is_ours or maker in self._watched or after(-math.inf, ratios) > LOG_LIMIT:
                self._verdicts.check_logprobs(maker, group_id, ratios)
            if maker in self._watched:
                self._watched[maker] -= 1
                if self._watched[maker] <= 0 and self._verdicts.logprobs.level(maker) <= SUSPICION:
                    del self._watched[maker]
            if group_id in self._suspect:
                suspects.append(maker)
        self._watched = dict([*(self._watched | dict.fromkeys(suspects, WATCHED)).items()][-MAX_MAKERS:])
