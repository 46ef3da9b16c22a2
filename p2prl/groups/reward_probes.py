"""Call the reward code a few more times, to gather the evidence that `trust/reward_evidence.py` weighs.

Code that can use the network may call a judge that costs money, and episodes with tools would have to be played again. Both
are only watched.
"""

import contextlib
from collections.abc import Sequence

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.messages import ScoringItem
from p2prl.errors import P2prlError
from p2prl.founder_code.totals import GroupScores, Values
from p2prl.learning_signal import SHORT_TOKENS

NUM_CALLS = 2  # Each completion's copies are scored so often, which tells a passing failure of the code from a ranking.
NUM_CONFIRMING_CALLS = 6  # These follow a suspicion, since the verdict that a function compares is final.


class RewardProbes:
    def __init__(self, context: NodeContext, environment: EnvironmentPort) -> None:
        self._evidence = context.trust.rewards
        self._environment = environment
        self._has_tools = context.recipe.has_tools

    async def examine(self, item: ScoringItem, scores: GroupScores) -> None:
        """Learn what a scored group shows. A failure of the code here only leaves the question open."""
        scored = [place for place, error in enumerate(scores.errors) if not error]
        self._evidence.observe([scores.values[place] for place in scored], [scores.totals[place] for place in scored])
        if self._evidence.may_call_judge or self._has_tools or any(scores.errors):
            return
        is_short = sum(map(len, item.completions)) <= SHORT_TOKENS * len(item.completions)
        with contextlib.suppress(P2prlError):
            if places := self._evidence.begin_probe(scores.values):
                await self._probe(item, scores.values, places)
            elif is_short and self._evidence.begin_repeat(scores.totals):
                again = await self._environment.run_reward_code(item)
                self._evidence.record_repeat(scores.totals, again.totals)

    async def _probe(self, item: ScoringItem, values: Sequence[Values], places: Sequence[int]) -> None:
        in_group = [values[place] for place in places]
        copies = [await self._among_copies(item, place, NUM_CALLS) for place in places]
        if suspects := self._evidence.judge_probe(in_group, copies):
            again = await self._environment.run_reward_code(item)
            copies = [await self._among_copies(item, place, NUM_CONFIRMING_CALLS) for place in places]
            suspects &= self._evidence.judge_probe(in_group, copies)
            self._evidence.record_comparing(suspects, values, again.values)

    async def _among_copies(self, item: ScoringItem, place: int, num_calls: int) -> Sequence[Values]:
        """Raises P2prlError if the code fails."""
        only = slice(place, place + 1)
        size = len(item.completions)
        copies = replace(
            item,
            completions=item.completions[only] * size,
            finishes=item.finishes[only] * size,
            runs=item.runs[only] * size,
        )
        results = [await self._environment.run_reward_code(copies) for _ in range(num_calls)]
        if failure := next(filter(None, (each.failure for each in results)), ""):
            raise P2prlError(failure)
        return [row for each in results for row in each.values]
