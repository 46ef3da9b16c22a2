"""Learners find out whether their judges agree, by scoring the same completions.

A learner scores the leader's latest groups again, and tells the leader the result. It does so when a leader is new to it,
when it suspects a version, and else rarely, since a judge may cost money. Episodes with tools are not played again for this.
"""

import asyncio
import math
from collections.abc import Sequence
from statistics import fmean

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.messages import scoring_item_of
from p2prl.errors import P2prlError, PeerError
from p2prl.evaluation.reward_code import score_all
from p2prl.evaluation.scores import Scores
from p2prl.founder_code.totals import GroupScores
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.peers.store import Peers
from p2prl.records import Count, Reward, Rewards, Wire
from p2prl.runtime import codec
from p2prl.runtime.text import quote
from p2prl.trust.judges import disagree

METHOD = "judges"
NOTICE = "judges_differ"
NUM_GROUPS = 32
POLL_S = 2.0
AGAIN_S = 3600.0
RETRY_S = 600.0  # after a comparison that failed, or found a difference
Pair = tuple[GroupScores, Rewards]  # of one group: this node's scores, and the leader's


class Comparison(Wire, frozen=True):
    """What a learner found. `function` is the number of the reward function whose two means lie farthest apart."""

    differs: bool
    function: Count
    own_mean: Reward
    other_mean: Reward


def compare(pairs: Sequence[Pair], num_functions: int) -> Comparison:
    def mean(side: int, function: int) -> float:
        return fmean(row[function] or 0.0 for pair in pairs for row in pair[side].values)

    differs = disagree([fmean(ours.totals) for ours, _ in pairs], [fmean(theirs.totals) for _, theirs in pairs])
    function = max(range(num_functions), key=lambda function: abs(mean(0, function) - mean(1, function)))
    return Comparison(differs=differs, function=function, own_mean=mean(0, function), other_mean=mean(1, function))


class JudgeCheck:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        leadership: Leadership,
        groups: Groups,
        scores: Scores,
        environment: EnvironmentPort,
    ) -> None:
        self._context = context
        self._peers = peers
        self._leadership = leadership
        self._groups = groups
        self._scores = scores
        self._environment = environment
        self._due_at: dict[str, float] = {}  # by leader
        self._suspects = scores.suspects  # at the last comparison
        self._differences: dict[str, Comparison] = {}  # by learner
        context.transport.serve(METHOD, self._on_comparison)

    async def run(self) -> None:
        context = self._context
        while True:
            await asyncio.sleep(POLL_S)
            leader = self._leadership.leader
            has_new_suspect = self._scores.suspects not in ((), self._suspects)
            is_due = has_new_suspect or context.now() >= self._due_at.get(leader, -math.inf)
            if is_due and context.can_learn and leader not in ("", context.me) and not context.pause.reason:
                await self._compare_with(leader)
            self._show()

    async def _compare_with(self, leader: str) -> None:
        context = self._context
        records = self._groups.scored_by(leader)[-NUM_GROUPS:]
        if len(records) < NUM_GROUPS:
            return
        self._suspects = self._scores.suspects
        self._due_at[leader] = context.now() + RETRY_S
        pairs = await self._score_again(records)
        if len(pairs) < NUM_GROUPS / 2:
            return
        found = compare(pairs, len(context.recipe.reward.functions))
        self._record(leader, found)
        if not found.differs:
            self._due_at[leader] = context.now() + AGAIN_S
        try:
            await context.transport.call(leader, METHOD, codec.encode(found))
        except PeerError as error:
            context.log.blame(error, leader)

    async def _score_again(self, records: Sequence[Rewards]) -> list[Pair]:
        """Return the groups of which both judges scored every completion.

        A reward may follow a schedule, so each group is scored for the step at which the leader scored it.
        """
        items = {}
        newest = self._leadership.newest.step
        for record in records:
            step = newest if record.step is None else min(record.step, newest)
            for group in (await self._groups.load_one(record.group_id)).values():
                items[record] = replace(scoring_item_of(group), step=step)
        try:
            scores = await score_all(self._environment, [*items.values()])
        except P2prlError as error:
            self._context.log.warning("the leader's rewards can't be compared with this node's", why=str(error)[:200])
            return []
        return [
            (ours, theirs) for ours, theirs in zip(scores, items, strict=True) if not any(ours.errors + theirs.errors)
        ]

    async def _on_comparison(self, peer: str, body: bytes) -> bytes:
        found = codec.decode(body, Comparison)
        is_learner = self._context.rosters.may_learn(peer) and peer in self._peers.known()
        if is_learner and found.function < len(self._context.recipe.reward.functions):
            self._record(peer, replace(found, own_mean=found.other_mean, other_mean=found.own_mean))
        return b""

    def _record(self, learner: str, found: Comparison) -> None:
        self._context.trust.judges.record(learner, differs=found.differs)
        self._differences.pop(learner, None)
        if found.differs:
            self._differences[learner] = found
            self._scores.excuse(learner)

    def _show(self) -> None:
        """Show a difference while one of its two sides leads: only then would its end be noticed."""
        context = self._context
        for learner, found in self._differences.items():
            is_current = self._leadership.leader in (learner, context.me) and learner in self._peers.live()
            if is_current and context.rosters.may_learn(learner):
                function = context.recipe.reward.functions[found.function]
                text = (
                    f"the judges of two learners disagree: for the same completions, the reward function {function} pays "
                    f"{found.other_mean:.3g} on {quote(self._peers.name_of(learner))}, and {found.own_mean:.3g} here"
                )
                fix = (
                    "give both the same judge, with the same model and settings; until then their scores are kept apart"
                )
                context.log.notice(NOTICE, text, fix)
                return
        context.log.clear(NOTICE)
