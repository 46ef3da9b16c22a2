"""Measure how many groups have nonzero advantages when a recipe's reinforcement learning begins, and propose settings."""

import asyncio
import math
import os
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import IO, NamedTuple

import tomlkit
from msgspec.structs import replace

from p2prl import config as configs
from p2prl import recipe as recipes
from p2prl.environments.display import DecodedCompletion, DecodedGroup, readable
from p2prl.errors import ConfigError
from p2prl.evaluation.conditions import whole_groups
from p2prl.evaluation.ranking import is_penalty
from p2prl.evaluation.results import Score
from p2prl.evaluation.summary import flat_function_warnings, join_by_prompt, score_of
from p2prl.evaluation.symptoms import are_solved, is_cut_harmless
from p2prl.operations.checks.reward_baselines import reward_exploits
from p2prl.operations.checks.warm_start_trial import LocalWarmStart, start_weights, train_warm_start
from p2prl.operations.consent import require_consent
from p2prl.operations.defaults.draft import Choice
from p2prl.operations.defaults.explanations import recall_choices, remember_choices
from p2prl.operations.document import set_values
from p2prl.operations.inputs.renewal import warn_of_edited_demonstrations
from p2prl.operations.reporter import Reporter
from p2prl.operations.standalone_rollouts import (
    StandaloneRollouts,
    ending,
    require_rewards,
    standalone_rollouts,
    with_sampling,
)
from p2prl.operations.upgrade import upgraded
from p2prl.recipe import Recipe
from p2prl.recipe.sections import MAX_WARM_START_EPOCHS
from p2prl.rollout.group_sampler import GROUPS_PER_BATCH
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.toml_model import decode_toml

SIZES = (8, 16)  # of a group; the trial samples the larger one
GOOD = 0.5  # a good share of groups with signal, that is, with rewards that vary
WEAK = 0.1  # below this share, the model can't learn
SOLVED = 0.5  # of the highest reward; above it, tasks without signal are too easy rather than too hard
MANY_CUT = 0.05  # share of truncated completions above which the length limit is doubled
TEACH = "A few dozen solved examples can get it started: write the recipe again with --demonstrations FILE."
TEACH_MORE = "A better warm start can change that."
HELD_OUT_SAMPLES = 4
NUM_TASKS = 64
MIN_TASKS = 4


@dataclass(frozen=True, kw_only=True)
class TrialRequest:
    """`recipe` is a name or a file. With `writes`, the proposals are written into that file."""

    recipe: str
    num_prompts: int = NUM_TASKS
    writes: bool = False
    trust_code: bool | None = None


class Proposal(NamedTuple):
    key: str  # section.key
    value: object
    why: str


class WarmStartTrial(NamedTuple):
    """`score` and `examples` are of test prompts. The losses are per token, as in `LocalWarmStart`."""

    num_demonstrations: int
    epochs: int
    final_loss: float
    new_rows_loss: float
    advice: str
    score: Score
    num_prompts: int
    examples: list[DecodedGroup]


class Trial(NamedTuple):
    """`shares`: of groups with signal, by group size. `cut`: the share of truncated completions."""

    recipe: Recipe  # as it was tried
    num_tasks: int
    shares: dict[int, float]
    verdict: str
    cut: float
    proposals: list[Proposal]
    score: Score
    warnings: list[str]
    warm_start: WarmStartTrial | None = None

    @property
    def can_learn(self) -> bool:
        """A good warm start is worth a run, which publishes it, also if it leaves nothing to learn."""
        return max(self.shares.values()) >= WEAK or (
            self.warm_start is not None and self.warm_start.score.reward > SOLVED
        )


def try_recipe(home: Home, request: TrialRequest, reporter: Reporter) -> Trial:
    """Train the warm start if one is due, sample a group for each of some prompts, and summarise their rewards."""
    recipe, _ = upgraded(home, *recipes.find(request.recipe, (home.recipes,)), reporter)
    if request.writes and not Path(request.recipe).is_file():
        raise ConfigError(
            f"{request.recipe} is not a file, so nothing can be written into it: make one with p2prl recipe new"
        )
    require_consent(home, recipe, request.recipe, request.trust_code, reporter)
    warn_of_edited_demonstrations(home, recipe, reporter)
    samples = _sample(home, recipe, request.num_prompts, reporter)
    warm_start = samples.warm_start
    sampled = join_by_prompt(samples.groups)
    require_rewards(sampled)
    # An unscored completion has the mean reward of its group, as in training.
    groups = [group.answers for group in sampled if group.rewards]
    if len(groups) < len(sampled):
        command = f"{home.command} generate {shlex.quote(request.recipe)}"
        reporter.warn(f"{len(sampled) - len(groups)} prompts got no reward. See why: {command}")
    score = score_of(sampled, recipe.reward.functions)
    shares = {size: signal_share(groups, size) for size in SIZES}
    solved = are_solved([(completion.reward, completion.rewards) for group in groups for completion in group])
    is_weak = max(shares.values()) < GOOD and fmean(solved) < SOLVED
    min_length = 2 * warm_start.longest_reply if warm_start else 1
    proposals = _for_warm_start(recipe, warm_start, is_weak=is_weak) or propose(recipe, groups, shares, min_length)
    if request.writes:
        written = changes(recipe, proposals)
        write_into(Path(request.recipe), written)
        if earlier := recall_choices(home, recipe):
            tried = {key: Choice(value, "default", f"a trial proposed it: {why}") for key, value, why in written}
            remember_choices(home, recipes.load(Path(request.recipe)), earlier | tried, recipe)
    exploits = reward_exploits(home, recipe)
    caveat = " But its reward also pays for completions that ignore the task." if exploits else ""
    return Trial(
        recipe=recipe,
        num_tasks=len(groups),
        shares=shares,
        verdict=verdict_on(recipe, score, groups, shares) + caveat,
        cut=cut_share(recipe, groups),
        proposals=proposals,
        score=score,
        warnings=exploits + flat_function_warnings(sampled, recipe.reward.functions),
        warm_start=_judged(recipe, warm_start, samples.held_out) if warm_start else None,
    )


@dataclass
class _Samples:
    groups: list[DecodedGroup] = field(default_factory=list)
    held_out: list[DecodedGroup] = field(default_factory=list)
    warm_start: LocalWarmStart | None = None


def _sample(home: Home, recipe: Recipe, count: int, reporter: Reporter) -> _Samples:
    """Give each prompt as many completions as the largest size; after Ctrl-C, return those that are done."""
    settings, _ = configs.load(home.config_file, os.environ)
    home.create()
    samples = _Samples()
    num_groups, size = whole_groups(recipe, SIZES[-1])

    async def run(rollouts: StandaloneRollouts, log: IO[bytes]) -> None:
        async with ending(rollouts):
            if recipe.awaits_warm_start(recipe.start.step):
                samples.warm_start = await train_warm_start(home, recipe, settings, log, reporter)
                await rollouts.start(samples.warm_start.weights)
                num_tested = min(count, rollouts.num_held_out or count)
                reporter.note(
                    f"scoring {num_tested} test prompts, and then sampling groups for {count} training prompts"
                )
                async for batch in rollouts.held_out(num_tested, HELD_OUT_SAMPLES, 0):
                    samples.held_out += batch
                    reporter.count_prompts(len(samples.held_out), num_tested)
            else:
                await rollouts.start(start_weights(home, recipe))
            async for group in rollouts.sample(count, 0, num_groups):
                samples.groups.append(group)
                number = len(samples.groups)
                if number % (GROUPS_PER_BATCH * num_groups) == 0 or number == count * num_groups:
                    reporter.count_prompts(number // num_groups, count)

    with open_log(home) as log:
        rollouts = standalone_rollouts(with_sampling(recipe, group_size=size), home, settings, reporter.note, log)
        rollouts.fix_reward_step()
        try:
            asyncio.run(run(rollouts, log))
        except KeyboardInterrupt:
            if len(samples.groups) < MIN_TASKS * num_groups:
                raise
    return samples


def _judged(recipe: Recipe, warm_start: LocalWarmStart, held_out: list[DecodedGroup]) -> WarmStartTrial:
    """The examples are the first completions of the prompts with the lowest, the median and the highest reward."""
    require_rewards(held_out)
    firsts = [replace(group, answers=group.answers[:1]) for group in held_out if group.rewards]
    firsts.sort(key=lambda group: group.answers[0].reward)
    return WarmStartTrial(
        num_demonstrations=warm_start.plan.num_rows,
        epochs=warm_start.plan.epochs,
        final_loss=warm_start.final_loss,
        new_rows_loss=warm_start.new_rows_loss,
        advice=warm_start.advice,
        score=score_of(held_out, recipe.reward.functions),
        num_prompts=len(firsts),
        examples=[readable(firsts[place], recipe) for place in sorted({0, len(firsts) // 2, len(firsts) - 1})],
    )


def _for_warm_start(recipe: Recipe, warm_start: LocalWarmStart | None, *, is_weak: bool) -> list[Proposal]:
    """Propose a longer warm start where it is needed. Other settings must then wait for its result."""
    if warm_start is None or warm_start.has_learned_rows or not is_weak:
        return []
    epochs = min(2 * warm_start.plan.epochs, MAX_WARM_START_EPOCHS)
    why = "the model fails most prompts, and has not learned its demonstrations yet"
    return [Proposal("warm_start.epochs", epochs, why)] if epochs > warm_start.plan.epochs else []


def score_text(score: Score) -> str:
    parts = ", ".join(
        f"{name} {mean:.2f} +- {score.function_errors[name]:.2g}" for name, mean in score.functions.items()
    )
    return f"{score.reward:.2f} +- {score.error:.2g}" + (f" ({parts})" if parts else "")


def signal_share(groups: Sequence[Sequence[DecodedCompletion]], size: int) -> float:
    """Return the expected share of groups of this size whose rewards vary, over all subsets of the sampled groups."""

    def probability_all_equal(completions: Sequence[DecodedCompletion]) -> float:
        counts = Counter(completion.reward for completion in completions).values()
        return sum(math.comb(count, size) for count in counts) / math.comb(len(completions), size)

    large_enough = [completions for completions in groups if len(completions) >= size]
    return (
        sum(1.0 - probability_all_equal(completions) for completions in large_enough) / len(large_enough)
        if large_enough
        else 0.0
    )


def verdict_on(
    recipe: Recipe, score: Score, groups: Sequence[Sequence[DecodedCompletion]], shares: dict[int, float]
) -> str:
    best = max(shares.values())
    whose = "On training prompts, the" if recipe.warm_start.hash else "The model's"
    summary = f"{whose} mean reward is {score_text(score)}"
    summary += f". In groups of {SIZES[-1]} completions, rewards differed for {best:.0%} of {len(groups)} prompts."
    teach = TEACH_MORE if recipe.warm_start.hash else TEACH
    goals = [recipe.eval.best_by] if recipe.eval.best_by else recipe.reward.functions
    goals = [name for name in goals if not is_penalty(recipe, name)]
    values = {name: {each.rewards.get(name) or 0.0 for group in groups for each in group} for name in goals}
    if unearned := [name for name, seen in values.items() if len(seen) == 1 and max(seen) <= 0]:
        summary += f" No completion earned anything from {', '.join(unearned)}."
        if best >= WEAK:
            return f"{summary} At first it can learn only what the other functions pay for. {teach}"
    if best >= GOOD:
        return f"{summary} It can learn from them."
    if best >= WEAK:
        return f"{summary} It can learn, but slowly: most groups would have zero advantage. Other tasks may suit it better."
    if not recipe.has_reward_code and score.reward > SOLVED:
        return f"{summary} There is nothing left to learn: take harder tasks."
    if goals and all(score.functions.get(name, 0.0) > SOLVED * max(0.0, *values[name]) for name in goals):
        remedy = "If no completion can earn more, take harder tasks; if one can, take easier ones."
        return f"{summary} It can't learn from them. {remedy}"
    others = "Or take easier tasks, a stronger model, or a reward for partial success."
    return f"{summary} It can't learn from them. {teach} {others}"


def cut_share(recipe: Recipe, groups: Sequence[Sequence[DecodedCompletion]]) -> float:
    """Return the share of truncated completions, or 0 if they earn the full reward as well as any."""
    completions = [completion for group in groups for completion in group]
    cut = [completion.finish_reason == "length" for completion in completions]
    solved = are_solved([(completion.reward, completion.rewards) for completion in completions])
    both = fmean(map(min, cut, solved, strict=True))
    return 0.0 if both and is_cut_harmless(recipe, fmean(cut), both, fmean(solved)) else fmean(cut)


def propose(
    recipe: Recipe, groups: Sequence[Sequence[DecodedCompletion]], shares: dict[int, float], min_length: int = 1
) -> list[Proposal]:
    """Return the settings that the trial supports, including those that the recipe has already."""
    size, why = _group_size(recipe, shares)
    proposals = [Proposal("sampling.group_size", size, why)]
    longest = recipe.sampling.max_new_tokens
    truncated_share = cut_share(recipe, groups)
    lengths = sorted(completion.num_tokens for group in groups for completion in group)
    p99_length = lengths[int(0.99 * (len(lengths) - 1))]
    length = longest
    if recipe.environment.max_turns == 1:
        why = f"99 % of the completions have at most {p99_length} tokens"
        if truncated_share > MANY_CUT:
            length = 2 * longest
            why = f"{truncated_share:.0%} of the completions were truncated at {longest} tokens"
        elif max(4 * p99_length, 2 * min_length) <= longest:
            length = max(2 * p99_length, min_length)
            why = f"{why}, and room for more costs memory"
        proposals.append(Proposal("sampling.max_new_tokens", length, why))
    return proposals


def _group_size(recipe: Recipe, shares: dict[int, float]) -> tuple[int, str]:
    """Return the size to propose, and the reason."""
    if not any(shares.values()):
        return recipe.sampling.group_size, f"no rewards differed even in groups of {SIZES[-1]}"
    size = next((size for size, share in shares.items() if share >= GOOD), SIZES[-1])
    why = f"only groups whose rewards differ give a gradient. With {size} completions, {shares[size]:.0%} of them do"
    return size, why + (f"; with 8, {shares[8]:.0%}" if size > 8 else "")


def changes(recipe: Recipe, proposals: Sequence[Proposal]) -> list[Proposal]:
    """Return the proposals that differ from the recipe's current values."""
    current = recipe.model_dump()
    return [
        proposal
        for proposal in proposals
        if current[proposal.key.partition(".")[0]][proposal.key.partition(".")[2]] != proposal.value
    ]


def write_into(file: Path, proposals: Sequence[Proposal]) -> None:
    """Change these settings of a recipe's file, and keep its comments."""
    document = tomlkit.parse(decode_toml(file.read_bytes()))
    set_values(document, {key: value for key, value, _ in proposals})
    file.write_text(tomlkit.dumps(document), "utf-8")
