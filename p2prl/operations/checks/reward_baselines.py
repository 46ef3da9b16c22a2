"""Give a recipe's reward code the trivial completions of `environments/baselines.py`. The caller settles the consent."""

import asyncio
import os
from collections import defaultdict
from typing import IO

from msgspec.structs import replace

from p2prl import config
from p2prl.environments import baselines
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.inspection import CheckReply
from p2prl.environments.messages import ScoringItem
from p2prl.evaluation.conditions import reward_step
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.consent import stored_consent
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.consent import require_consent
from p2prl.operations.inspector import check_environment
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home

NUM_PROMPTS = 16
Means = dict[str, dict[str, float]]


def check_task(home: Home, recipe: Recipe, name: str, trust_code: bool | None, reporter: Reporter) -> CheckReply:
    """Check the environment, and the reward code if it may run here."""
    reply = check_environment(home, recipe)
    if not recipe.has_reward_code or recipe.has_tools:
        return reply
    if not (stored_consent(home, recipe.reward.hash) if trust_code is None else trust_code):
        return reply
    require_consent(home, recipe, name, trust_code, reporter)
    reporter.note("Trying the reward functions on trivial completions.")
    means = _measure(home, recipe)
    problems = (
        _exploits(recipe, means) if means else ["the reward code scored no trivial completion. See: p2prl generate"]
    )
    return replace(reply, by_function=means, problems=(*reply.problems, *problems))


def reward_exploits(home: Home, recipe: Recipe) -> list[str]:
    """Describe the trivial completions that the reward code pays for. Episodes with tools are not tried."""
    return _exploits(recipe, _measure(home, recipe)) if recipe.has_reward_code and not recipe.has_tools else []


def _exploits(recipe: Recipe, means: Means) -> list[str]:
    weights = dict(zip(recipe.reward.functions, recipe.reward.all_weights, strict=True))
    return baselines.function_exploits({name: each for name, each in means.items() if weights[name] > 0})


def _measure(home: Home, recipe: Recipe) -> Means:
    """Return each function's mean value for each kind of completion."""
    home.create()
    with open_log(home) as log:
        return asyncio.run(_score(home, recipe, log))


async def _score(home: Home, recipe: Recipe, log: IO[bytes]) -> Means:
    await prepare_base(recipe, home)
    environment = EnvironmentClient(recipe, home, log)
    code = RewardClient(recipe, home, config.load(home.config_file, os.environ)[0].reward, log)
    values = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    try:
        count = (await environment.start()).period or NUM_PROMPTS
        indices = sorted({count * number // NUM_PROMPTS for number in range(NUM_PROMPTS)})
        prompts = await environment.prompts(indices)
        tasks = list(
            map(
                baselines.Task, (prompt.text for prompt in prompts), await environment.references(indices), strict=False
            )
        )
        for prompt, task, trivial in zip(prompts, tasks, baselines.baseline_completions(tasks), strict=True):
            texts = (
                trivial | {baselines.REFUSAL: "I can't say."} | ({baselines.RIGHT: task.right} if task.right else {})
            )
            row = await environment.reward_input(ScoringItem(prompt.index, prompt.token_ids, ()))
            # Code that counts tokens gets about as many as the text would have.
            ids = tuple(prompt.token_ids[-1:] * (1 + len(text) // 4) for text in texts.values())
            scores = await code.score(
                replace(row, completions=tuple(texts.values()), completion_ids=ids, step=reward_step(recipe))
            )
            for kind, by_function in zip(texts, scores.values, strict=True):
                for name, value in zip(recipe.reward.functions, by_function, strict=True):
                    if value is not None:
                        values[name][kind].append(value)
    finally:
        await asyncio.gather(environment.stop(), code.stop())
    return {name: baselines.means_of(by_kind) for name, by_kind in values.items()}
