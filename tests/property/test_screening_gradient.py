"""Screening keeps the direction of the expected gradient, through the trainer's own loss.

The policy chooses one of a few ways to answer with its first token, so its gradient is one number for each way.
"""

import random
from functools import cache
from statistics import pvariance

import pytest
import torch
from msgspec.structs import replace

from p2prl.allocation.screening import Candidate, screen
from p2prl.recipe import find
from p2prl.records import Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.step import _summed_loss
from tests import factories

pytestmark = pytest.mark.slow
GROUP_SIZE = 8
SAMPLER = torch.tensor([0.3, 0.0, -0.2, -0.4])
LENGTHS = (2, 6, 4, 8)  # the last way reaches the length limit
RIGHT = (0.25, 0.8, 0.5, 0.1)
LATER_LOGPROB = -0.4
MAX_AGE = 16


def right(way, source, times=1.0):
    return float(source.random() < times * RIGHT[way])


@cache
def completion(way):
    length = LENGTHS[way]
    return factories.completion(
        *[way] * length,
        logprobs=factories.logprobs(SAMPLER.log_softmax(0)[way].item(), *[LATER_LOGPROB] * (length - 1)),
        segments=(Segment(0, length),),
        finish_reason="length" if length == max(LENGTHS) else "stop",
    )


def sampled(reward_of, num_groups=2000):
    source = random.Random(0)
    odds = SAMPLER.exp().tolist()
    group = factories.group()
    for _ in range(num_groups):
        ways = source.choices(range(len(odds)), odds, k=GROUP_SIZE)
        yield replace(group, trajectories=tuple(Trajectory(completion(way), reward_of(way, source)) for way in ways))


def gradient(groups, recipe):
    """Return the direction in which a step on all the groups moves the logits."""
    ids = tuple(number.to_bytes(32) for number in range(len(groups)))
    rows = collate(StepInput(tuple(groups), ids, ((0,),) * len(groups), factories.version(20), 1, 1.0), MAX_AGE)
    logits = SAMPLER.clone().requires_grad_()
    logp = torch.full(rows.batch.mask.shape, LATER_LOGPROB)
    logp[:, 0] = logits.log_softmax(0)[rows.ids[:, len(groups[0].prompt_ids)]]
    loss = _summed_loss(recipe_objective(recipe), recipe.objective, rows.batch, logp)[0]
    return -torch.autograd.grad(loss, logits)[0]


def test_screening_keeps_the_direction_where_a_preference_for_noisy_rewards_would_not():
    def cosine_with(kept):
        return torch.cosine_similarity(gradient(kept, recipe), wanted, 0)

    recipe = find("smollm2-sums")[0]
    groups = [
        *sampled(lambda way, source: 0.4 * (way == 0)),
        *sampled(lambda way, source: right(way, source) - LENGTHS[way] / 1000),
        *sampled(lambda way, source: right(way, source, 0.05)),
    ]
    random.Random(0).shuffle(groups)
    wanted = gradient(groups, recipe)
    candidates = [Candidate(number, "worker", group.has_advantage) for number, group in enumerate(groups)]
    assert cosine_with([groups[number] for number in screen(range(2000), candidates, 3, {}).batch]) > 0.98
    groups.sort(key=lambda group: -pvariance([each.reward for each in group.trajectories]))
    assert cosine_with(groups[:2000]) < 0.5
