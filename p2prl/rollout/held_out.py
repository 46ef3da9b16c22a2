"""Scores the weights that the engine has loaded, on held-out prompts, under the conditions of `evaluation/conditions.py`."""

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.display import DecodedCompletion, DecodedGroup, decode_completions, trajectories_of
from p2prl.environments.messages import ScoringItem, ScoringResult
from p2prl.errors import P2prlError
from p2prl.evaluation import conditions
from p2prl.evaluation.answers import count_answers
from p2prl.evaluation.conditions import EVAL_COMPLETIONS
from p2prl.evaluation.details import TOTAL, Answers, Details, set_column
from p2prl.evaluation.loops.evaluator import EvaluationJob, Evaluator
from p2prl.evaluation.results import MANY_LOST, Score
from p2prl.evaluation.reward_code import RewardControl
from p2prl.evaluation.statistics import mean_and_error
from p2prl.evaluation.summary import score_of, share_unscored
from p2prl.founder_code.totals import GroupScores
from p2prl.groups.reward_probes import RewardProbes
from p2prl.records import Prompt, Version
from p2prl.rollout import group_sampler
from p2prl.rollout.group_sampler import PromptChoice, SampledBatch, Sampler
from p2prl.runtime.text import quote

# When another learner checks the leader, this many completions per prompt detect a false score.
CROSS_CHECK_COMPLETIONS = 1


async def complete(
    sampler: Sampler, indices: Sequence[int], size: int, seed: int, num_copies: int = 1
) -> list[SampledBatch]:
    """Return a scored group of `size` completions for each index. Reward code gets each completion `num_copies` times."""

    def choose(version: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
        return [PromptChoice(counter, indices[counter]) for counter in counters]

    batches = []
    async for batch in sampler.sample(range(len(indices)), choose, size, seed):
        groups = [(group._replace(rollouts=group.rollouts * num_copies), result) for group, result in batch.groups]
        batches.append(await sampler.scored(batch._replace(groups=groups)))
    return batches


class Completed(NamedTuple):
    batches: list[SampledBatch]
    groups: list[DecodedGroup]  # These have rewards but no texts. A lost group appears without completions.

    @property
    def measured(self) -> Score:
        """The score for checks of learners and judges. Its error can be 0, so that a model that always fails stands out."""
        scored = [group for group in self.groups if group.rewards]
        reward, error = mean_and_error([fmean(group.rewards) for group in scored], [group.prompt for group in scored])
        return Score(reward, error, unscored=share_unscored(self.groups))


class Scored(NamedTuple):
    held_out: Completed
    score: Score
    private: Score | None

    @property
    def endings(self) -> dict[int, tuple[str, ...]]:
        """Why the episodes with tools ended, by prompt index."""
        groups = (group for batch in self.held_out.batches for group, _ in batch.groups)
        return {group.prompt.index: group.outcome.endings for group in groups if group.outcome}


class HeldOutScorer:
    """The caller keeps the engine on one version while it is scored."""

    def __init__(
        self, context: NodeContext, sampler: Sampler, environment: EnvironmentPort, evaluator: Evaluator
    ) -> None:
        self._context = context
        self._recipe = context.recipe
        self._sampler = sampler.at_step(conditions.reward_step(context.recipe))
        # The key is the number of an evaluation set, or None for the recipe's own test set.
        self._samples: dict[int | None, list[int]] = {}
        self._references: dict[int, str] = {}
        self._size = min(context.recipe.eval.completions, context.recipe.sampling.group_size) or EVAL_COMPLETIONS
        self._environment = environment
        self._evaluator = evaluator
        self._private_control = RewardControl(environment, context.log)
        self._reward_control = RewardControl(environment, context.log)
        self._probes = RewardProbes(context, environment)

    async def score(self, is_cross_check: bool) -> Scored:
        """Raises P2prlError if no completion gets a reward."""
        num_completions = CROSS_CHECK_COMPLETIONS if is_cross_check else self._size
        num_sets = 0 if is_cross_check else len(self._recipe.eval.sets)
        held_out = await self._complete(await self._sample(None), self._group_size(num_completions))
        await self._examine_rewards(held_out)
        sets = [await self._score_set(set_index) for set_index in range(num_sets)]
        score = score_of(held_out.groups, self._recipe.reward.functions)
        columns = {set_column(index): each.details.columns[TOTAL] for index, each in enumerate(sets) if each}
        answers = Answers() if is_cross_check else await self._count_answers(held_out)
        details = Details(score.details.columns | columns, answers)
        score = replace(score, sets=tuple(each.reward if each else None for each in sets), details=details)
        return Scored(held_out, score, await self._score_private())

    async def _examine_rewards(self, completed: Completed) -> None:
        """A learner that checks the leader has no other groups from which to learn whether the rewards are absolute."""
        for batch in completed.batches:
            for place, item in self._sampler.reward_items(batch).items():
                await self._probes.examine(item, _group_scores(batch.groups[place][1]))

    async def _count_answers(self, completed: Completed) -> Answers:
        groups = []
        try:
            for group, result in (pair for batch in completed.batches for pair in batch.groups if not pair[1].refused):
                decoded = await decode_completions(self._environment, trajectories_of(group.completions, result))
                scored = tuple(each for number, each in enumerate(decoded) if number not in result.unscored)
                groups.append(DecodedGroup(group.prompt.index, group.prompt.text, scored))
            new = sorted({group.index for group in groups} - self._references.keys())
            self._references.update(zip(new, await self._environment.references(new), strict=True))
        except P2prlError as error:  # The score counts without them.
            if not self._context.pause.draining:  # A stop may have reached the environment's process first.
                self._context.log.warning("the answers of an evaluation can't be read", why=str(error)[:200])
            return Answers()
        return count_answers(self._recipe, groups, self._references)

    async def check(self, scored: Scored) -> None:
        """Raise P2prlError if failing reward code has lowered the score."""
        await self._check_judge(self._reward_control, scored.held_out)

    async def record(self, job: EvaluationJob, scored: Scored) -> None:
        rewards = [reward for group in scored.held_out.groups for reward in group.rewards]
        self._evaluator.cross_check(job.head, scored.held_out.measured, scored.private, (min(rewards), max(rewards)))
        if not job.is_cross_check:
            await self._evaluator.report(job.head.version, scored.score)
        reward = round(scored.score.reward, 4)
        error = round(scored.score.error, 4)
        self._context.log.info("evaluated", version=str(job.head.version), reward=reward, standard_error=error)

    async def score_on_training_prompts(self, count: int) -> Score:
        """Return the score on prompts that are the same for each version. Raises P2prlError."""
        assert self._environment.ready is not None
        indices = self._evaluator.own_prompts(count, self._environment.ready.num_prompts)
        completed = await self._complete(indices, self._group_size(self._size))
        await self._check_judge(self._private_control, completed)
        return score_of(completed.groups, self._recipe.reward.functions)

    async def _score_private(self) -> Score | None:
        """Return the score on the prompts that only this node knows, if it checks another learner's versions."""
        assert self._environment.ready is not None
        if not (indices := self._evaluator.private_prompts(self._environment.ready.num_prompts)):
            return None
        completed = await self._complete(indices, self._group_size(CROSS_CHECK_COMPLETIONS))
        await self._check_judge(self._private_control, completed)  # An outage may begin after the held-out prompts.
        return completed.measured

    async def _check_judge(self, control: RewardControl, completed: Completed) -> None:
        """Raise P2prlError if failing reward code, and not the model, has lowered this score."""
        measured = completed.measured
        if measured.is_reliable(self._evaluator.usually_unscored) and (items := self._reward_items(completed)):
            await control.check(items, measured.reward, measured.error)

    def _reward_items(self, completed: Completed) -> list[ScoringItem]:
        return [item for batch in completed.batches for item in self._sampler.reward_items(batch).values()]

    async def _score_set(self, set_index: int) -> Score | None:
        """Return the score on one of the recipe's sets; None, and a notice, if it can't be evaluated."""
        log = self._context.log
        code = f"eval_set_{set_index + 1}"
        try:
            completed = await self._complete(await self._sample(set_index), self._size)
        except P2prlError as error:
            title = self._context.recipe.eval.sets[set_index].title
            text = f"this node can't score versions on the evaluation set {quote(title)}: {str(error)[:200]}"
            log.notice(code, text, "fix it and start the node again; all the rest goes on without it")
            return None
        log.clear(code)
        return score_of(completed.groups, ())

    def _group_size(self, num_completions: int) -> int:
        if self._recipe.eval.completions:
            return num_completions
        return conditions.whole_groups(self._recipe, num_completions)[1]

    async def _sample(self, set_index: int | None) -> Sequence[int]:
        """Return a prompt index for each group. The rows of a small test set get several groups each, against noise."""
        count = self._recipe.eval.prompts
        if set_index not in self._samples:
            if set_index is None:
                rows = await conditions.held_out_sample(self._environment, self._recipe, count)
            else:
                rows = await conditions.set_sample(self._environment, set_index, count)
            self._samples[set_index] = rows * (count // len(rows))
        return self._samples[set_index]

    async def _complete(self, indices: Sequence[int], size: int) -> Completed:
        """Complete all prompts again if many are lost: to repeat only those would favour what survives."""
        attempts = [await self._attempt(indices, size)]
        if (share := share_unscored(attempts[0].groups)) > self._evaluator.usually_unscored + MANY_LOST:
            self._context.log.info("an evaluation is repeated", unscored=round(share, 2))
            attempts.append(await self._attempt(indices, size))
        completed = min(attempts, key=lambda attempt: share_unscored(attempt.groups))
        if not any(group.rewards for group in completed.groups):
            raise P2prlError("no held-out prompt got a reward")
        return completed

    async def _attempt(self, indices: Sequence[int], size: int) -> Completed:
        # The seed is the same for each version, but differs between nodes.
        seed = group_sampler.call_seed(self._context.me, 0)
        batches = await complete(self._sampler, indices, size, seed)
        groups = [DecodedGroup(index, "") for index in indices]
        for group, result in (pair for batch in batches for pair in batch.groups):
            if not result.refused:
                groups[group.choice.counter] = _rewards_only(group.prompt, result)
        return Completed(batches, groups)


def _group_scores(result: ScoringResult) -> GroupScores:
    errors = tuple("not scored" if number in result.unscored else "" for number in range(len(result.rewards)))
    return GroupScores(result.rewards, tuple(tuple(each.values()) for each in result.by_function), errors)


def _rewards_only(prompt: Prompt, result: ScoringResult) -> DecodedGroup:
    completions = tuple(
        DecodedCompletion(
            turns=(),
            reward=reward,
            detail="",
            num_tokens=0,
            finish_reason="",
            rewards=result.by_function[number] if result.by_function else {},
            is_scored=number not in result.unscored,
        )
        for number, reward in enumerate(result.rewards)
    )
    return DecodedGroup(prompt.index, prompt.text, completions)
