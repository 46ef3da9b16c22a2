"""Scores the weights that the engine has loaded, on prompts that are never trained on."""

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.protocol import HELD_OUT_FROM, SET_SIZE, SETS_FROM
from p2prl.errors import P2prlError
from p2prl.evaluation.evaluator import EvaluationJob, Evaluator
from p2prl.evaluation.results import Score
from p2prl.evaluation.reward_code import RewardControl
from p2prl.evaluation.statistics import mean_and_error
from p2prl.records import Version
from p2prl.rollout import group_sampler
from p2prl.rollout.group_sampler import Batch, PromptChoice, Sampler
from p2prl.runtime.text import quote

EVAL_COMPLETIONS = 4  # per held-out prompt: their mean has half the sampling noise of one completion
CROSS_CHECK_COMPLETIONS = 1  # per prompt when another learner checks the leader: enough to detect a false score


class Scored(NamedTuple):
    batches: list[Batch]  # of the held-out prompts
    score: Score
    private: Score | None

    @property
    def endings(self) -> dict[int, tuple[str, ...]]:
        """Why the episodes with tools ended, by prompt index."""
        groups = (group for batch in self.batches for group, _ in batch.groups)
        return {group.prompt.index: group.outcome.endings for group in groups if group.outcome}


class HeldOutScorer:
    """The caller keeps the engine on one version during `score` and `mean_reward`."""

    def __init__(
        self, context: NodeContext, sampler: Sampler, environment: EnvironmentPort, evaluator: Evaluator
    ) -> None:
        self._context = context
        self._sampler = sampler
        self._environment = environment
        self._evaluator = evaluator
        self._private_control = RewardControl(environment, context.log)
        self._reward_control = RewardControl(environment, context.log)

    async def score(self, is_cross_check: bool) -> Scored:
        num_completions = CROSS_CHECK_COMPLETIONS if is_cross_check else EVAL_COMPLETIONS
        num_sets = 0 if is_cross_check else len(self._context.recipe.eval.sets)
        batches = await self._complete_from(HELD_OUT_FROM, num_completions)
        reward, error = _score(batches)
        sets = [await self._score_set(set_index) for set_index in range(num_sets)]
        unscored = _share_unscored(batches, self._context.recipe.eval.prompts)
        return Scored(batches, Score(reward, error, tuple(sets), unscored), await self._score_private())

    async def check(self, scored: Scored) -> None:
        """Raise P2prlError if failing reward code has lowered the score."""
        await self._check_judge(self._reward_control, scored.batches)

    async def record(self, job: EvaluationJob, scored: Scored) -> None:
        rewards = [reward for prompt_rewards in _rewards(scored.batches) for reward in prompt_rewards]
        await self._evaluator.record_score(job, scored.score, (min(rewards), max(rewards)), scored.private)
        reward, error = (round(value, 4) for value in _score(scored.batches))
        self._context.log.info("evaluated", version=str(job.head.version), reward=reward, standard_error=error)

    async def mean_reward(self, first: int = HELD_OUT_FROM) -> float:
        return _score(await self._complete_from(first, EVAL_COMPLETIONS))[0]

    async def _score_private(self) -> Score | None:
        """Return the score on the prompts that only this node knows, if it checks another learner's versions."""
        assert self._environment.ready is not None
        if not (indices := self._evaluator.private_prompts(self._environment.ready.num_prompts)):
            return None
        batches = await self._complete(indices, CROSS_CHECK_COMPLETIONS)
        await self._check_judge(self._private_control, batches)  # an outage may begin after the held-out prompts
        return Score(*_score(batches))

    async def _check_judge(self, control: RewardControl, batches: Sequence[Batch]) -> None:
        """Raise P2prlError if failing reward code, and not the model, has lowered the score of these batches."""
        if items := [item for batch in batches for item in self._sampler.reward_items(batch).values()]:
            await control.check(items, *_score(batches))

    async def _score_set(self, set_index: int) -> float | None:
        """Return the mean reward on one of the recipe's sets; None, and a notice, if it can't be evaluated."""
        log = self._context.log
        code = f"eval_set_{set_index + 1}"
        try:
            reward = await self.mean_reward(SETS_FROM + set_index * SET_SIZE)
        except P2prlError as error:
            title = self._context.recipe.eval.sets[set_index].title
            text = f"this node can't score versions on the evaluation set {quote(title)}: {str(error)[:200]}"
            log.notice(code, text, "fix it and start the node again; all the rest goes on without it")
            return None
        log.clear(code)
        return reward

    async def _complete_from(self, first: int, num_completions: int) -> list[Batch]:
        """Return scored completions of the prompts from index `first` on."""
        return await self._complete(range(first, first + self._context.recipe.eval.prompts), num_completions)

    async def _complete(self, indices: Sequence[int], num_completions: int) -> list[Batch]:
        def choose(version: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
            return [PromptChoice(counter, indices[counter]) for counter in counters]

        seed = group_sampler.call_seed(self._context.me, 0)  # the same for each version, another on each node
        sampled = self._sampler.sample(range(len(indices)), choose, num_completions, seed)
        return [await self._sampler.scored(batch) async for batch in sampled]


def _score(batches: Sequence[Batch]) -> tuple[float, float]:
    """Return the mean reward and its standard error."""
    groups = [pair for batch in batches for pair in batch.groups]
    prompts = [group.prompt.token_ids for group, result in groups if len(result.unscored) < len(result.rewards)]
    return mean_and_error([fmean(rewards) for rewards in _rewards(batches)], prompts)


def _share_unscored(batches: Sequence[Batch], num_prompts: int) -> float:
    """Return the share of completions that the score leaves out: the reward code failed, or their group is missing."""
    results = (result for batch in batches for _, result in batch.groups)
    return 1 - sum(1 - len(result.unscored) / len(result.rewards) for result in results) / num_prompts


def _rewards(batches: Sequence[Batch]) -> list[tuple[float, ...]]:
    """Return the rewards by prompt. Raises P2prlError if no prompt has any."""
    results = (result for batch in batches for _, result in batch.groups)
    rewards = [result.rewards for result in results if len(result.unscored) < len(result.rewards)]
    if not rewards:
        raise P2prlError("no held-out prompt got a reward")
    return rewards
