"""The kept completions of pools have the expected gradient of plain groups, through the trainer's own loss.

The policy chooses one of a few ways to answer with its first token, so its gradient is one number for each way.
"""

import dataclasses
import random
from functools import cache
from typing import NamedTuple

import pytest
import torch
from msgspec.structs import replace

from p2prl.allocation.screening import Candidate, priority, reward_variance, screen
from p2prl.founder_code.totals import combine
from p2prl.groups import pools
from p2prl.recipe import Recipe, find
from p2prl.records import Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import summary
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.step import _summed_loss
from tests import factories

pytestmark = pytest.mark.slow
GROUP_SIZE = 8
POOL_SIZE = 32
SAMPLER = torch.tensor([0.3, 0.0, -0.2, -0.4])
MOVED = torch.tensor([-0.2, 0.3, 0.1, -0.1])  # since stale completions were sampled
LENGTHS = (2, 6, 4, 8)  # the last way reaches the length limit
RIGHT = (0.25, 0.8, 0.5, 0.1)
LATER_LOGPROB = -0.4
MAX_AGE = 16


def right(way, source, times=1.0):
    return float(source.random() < times * RIGHT[way])


class Task(NamedTuple):
    values: object  # of the reward functions, from the way and a random source
    objective: tuple = ()
    num_too_old: int = 0  # completions at the start of each pool
    num_pools: int = 500


TASKS = {
    "length penalty": Task(lambda way, source: (right(way, source), -LENGTHS[way] / 1000)),
    "rare successes": Task(lambda way, source: (right(way, source, 0.05),), num_pools=3000),
    "noisy judge": Task(lambda way, source: (source.gauss(RIGHT[way], 0.6 if way == 0 else 0.1),)),
    "sum of rewards": Task(lambda way, source: (0.7 * right(way, source), 0.2 * (way != 2), source.random() / 10)),
    "None": Task(lambda way, source: (None if source.random() < 0.2 * way else right(way, source),)),
    "truncation masked": Task(lambda way, source: (right(way, source),), (("mask_truncated", True),)),
    "too stale in part": Task(lambda way, source: (right(way, source),), num_too_old=GROUP_SIZE),
}


def recipe_with(**objective):
    values = find("smollm2-sums")[0].model_dump(by_alias=True, exclude_unset=True)
    values["learner"]["max_age"] = MAX_AGE
    return Recipe.model_validate(values | {"objective": objective, "revision": 2})


@cache
def completion(way, is_too_old):
    length = LENGTHS[way]
    return factories.completion(
        *[way] * length,
        logprobs=factories.logprobs(SAMPLER.log_softmax(0)[way].item(), *[LATER_LOGPROB] * (length - 1)),
        segments=(Segment(int(is_too_old), length),),
        finish_reason="length" if length == max(LENGTHS) else "stop",
    )


@cache
def sampled(task):
    """Return plain groups, and the pools that have the same completions."""
    source = random.Random(0)
    odds = SAMPLER.exp().tolist()
    completions = []
    for first in range(0, task.num_pools * POOL_SIZE, GROUP_SIZE):
        ways = source.choices(range(len(odds)), odds, k=GROUP_SIZE)
        values = [task.values(way, source) for way in ways]
        totals = combine(values, [""] * GROUP_SIZE, [1.0] * len(values[0])).totals
        is_too_old = first % POOL_SIZE < task.num_too_old
        completions += [Trajectory(completion(way, is_too_old), total) for way, total in zip(ways, totals, strict=True)]
    group = factories.group()
    return [
        [replace(group, trajectories=tuple(completions[at : at + size])) for at in range(0, len(completions), size)]
        for size in (GROUP_SIZE, POOL_SIZE)
    ]


def gradient(groups, recipe, age, select=lambda groups: {}):
    """Return the direction in which a step on all the groups moves the logits."""
    by_id = {number.to_bytes(32): group for number, group in enumerate(groups)}
    step = StepInput(tuple(groups), tuple(by_id), ((age, MAX_AGE + 1),) * len(groups), factories.version(20), 1, 1.0)
    rows = collate(pools.with_kept(step, select(by_id), recipe), MAX_AGE)
    logits = (SAMPLER + MOVED * bool(age)).requires_grad_()
    logp = torch.full(rows.batch.mask.shape, LATER_LOGPROB)
    logp[:, 0] = logits.log_softmax(0)[rows.ids[:, len(groups[0].prompt_ids)]]
    objective = recipe_objective(recipe)
    batch = dataclasses.replace(rows.batch, base_logp=rows.batch.behavior_logp)
    loss = _summed_loss(objective, recipe.objective, batch, logp)[0]
    return -torch.autograd.grad(loss, logits)[0] / summary(rows).divisor(objective.per)


def compare(found, wanted):
    return torch.cosine_similarity(found, wanted, 0).item(), (found.norm() / wanted.norm()).item()


@pytest.mark.parametrize("age", [0, 8], ids=["fresh", "stale"])
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("name", ["gepo_regress", "gepo_token"])
def test_the_default_objective_learns_from_pools_what_it_learns_from_plain_groups(name, task, age):
    recipe = recipe_with(name=name, **dict(TASKS[task].objective))
    plain, pooled = sampled(TASKS[task])
    kept = gradient(pooled, recipe, age, pools.Selector(recipe, b"").to_train)
    cosine, size = compare(kept, gradient(plain, recipe, age))
    # The baseline of a group of 8 takes an eighth of its gradient. The pull takes half of that of rare, stale successes,
    # and less where it is estimated from three failures.
    is_braked = task == "rare successes" and age
    assert cosine > (0.95 if is_braked else 0.98)
    assert 0.9 < size < (2.0 if is_braked else 1.35)


@pytest.mark.parametrize(
    "objective",
    [
        {"name": "gepo_vcpo"},
        {"name": "vcpo"},
        {"name": "grpo"},
        {"name": "dapo"},
        {"name": "grpo", "kl_base": 100.0},
    ],
    ids=lambda objective: " ".join(map(str, objective.values())),
)
def test_other_objectives_and_penalties_get_the_gradient_of_the_whole_pool(objective):
    recipe = recipe_with(**objective)
    pooled = sampled(TASKS["sum of rewards"])[1]
    kept = gradient(pooled, recipe, 8, pools.Selector(recipe, b"").to_train)
    cosine, size = compare(kept, gradient(pooled, recipe, 8))
    assert cosine > 0.99
    assert size == pytest.approx(1, abs=0.1)


def test_the_best_and_worst_of_a_pool_would_teach_guessing():
    recipe = recipe_with(name="gepo_regress")
    plain, pooled = sampled(TASKS["length penalty"])
    ranked = [sorted(pool.trajectories, key=lambda each: each.reward) for pool in pooled]
    extremes = [replace(pooled[0], trajectories=(*each[:2], *each[-2:])) for each in ranked]
    assert gradient(extremes, recipe, 0)[0] > 0 > gradient(plain, recipe, 0)[0]


@pytest.mark.parametrize(("revision", "keeps_direction"), [(1, False), (2, True)])
def test_screening_keeps_the_direction_where_some_prompts_have_noisier_rewards(revision, keeps_direction):
    recipe = recipe_with(name="gepo_regress").model_copy(update={"revision": revision})
    calm = Task(lambda way, source: (0.4 * (way == 0),))
    groups = [*sampled(calm)[0], *sampled(TASKS["length penalty"])[0], *sampled(TASKS["rare successes"])[0][:2000]]
    random.Random(0).shuffle(groups)
    candidates = [
        Candidate(number, "worker", priority(reward_variance([each.reward for each in group.trajectories]), recipe))
        for number, group in enumerate(groups)
    ]
    kept = [groups[number] for number in screen(candidates[:2000], candidates[2000:], {}).kept]
    cosine = compare(gradient(kept, recipe, 0), gradient(groups, recipe, 0))[0]
    assert cosine > 0.98 if keeps_direction else cosine < 0.5
