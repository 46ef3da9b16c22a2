"""Metrics of fresh answers, and the effective sample size of the weights that an objective uses."""

import math

import msgspec
import pytest
import torch

from p2prl.objectives.batch import Batch
from p2prl.objectives.ess import EssState
from p2prl.objectives.registry import find_objective
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import merge, step_metrics, summary, with_ess
from p2prl.trainer.step import compute_gradient


def half_stale(tools, policy):
    """Four groups, two of them fresh."""
    step = tools.make_step(policy, 4, 3)
    return msgspec.structs.replace(step, ages=((0,), (5,), (0,), (5,)))


@pytest.mark.parametrize(("name", "per"), [("gepo_vcpo", "answer"), ("grpo", "token")])
def test_fresh_clipped_answers_are_a_share_of_the_fresh_ones(policy, recipe, tools, name: str, per: str) -> None:
    """A clip this narrow clips nearly half of the answers; with half of them stale the share must stay."""
    objective = recipe.objective.model_copy(update={"name": name, "clip": 1e-6})
    changed = recipe.model_copy(update={"objective": objective})
    step = half_stale(tools, policy)
    with torch.no_grad():
        next(policy.module.parameters()).mul_(1.02)
    metrics = step_metrics(merge([compute_gradient(policy, collate(step, 64), changed)]), per)
    fresh = msgspec.structs.replace(step, groups=step.groups[::2], group_ids=step.group_ids[::2], ages=step.ages[::2])
    alone = step_metrics(merge([compute_gradient(policy, collate(fresh, 64), changed)]), per)
    assert metrics["fresh_fraction"] == 0.5 and alone["fresh_fraction"] == 1
    assert metrics["clip_fraction_fresh"] == pytest.approx(alone["clip_fraction"])
    assert metrics["clip_fraction_fresh"] > 0.1


@pytest.mark.parametrize(
    ("name", "weights"), [("tis", [2.0, 0.5, 2.0]), ("mis", [0.0, 0.5, 0.0]), ("grpo", [8.0, 0.5, 4.0])]
)
def test_the_sample_size_of_weights_follows_the_objective(policy, tools, name: str, weights: list[float]) -> None:
    batch = Batch(
        group=torch.tensor([0, 0, 0]),
        mask=torch.ones(3, 1, dtype=torch.bool),
        behavior_logp=torch.full((3, 1), -5.0),
        reward=torch.tensor([0.0, 1.0, 0.0]),
        age=torch.zeros(3, 1, dtype=torch.long),
    ).prepare()
    logp = batch.behavior_logp + torch.tensor([[8.0], [0.5], [4.0]]).log()
    empty = summary(collate(tools.make_step(policy, 1, 1), 64))
    part = with_ess(empty, batch, logp, find_objective(name))
    expected = EssState.of(torch.tensor([math.log(weight) if weight else -math.inf for weight in weights])).rho
    assert part.ess_weights.rho == pytest.approx(expected, rel=1e-5)
    assert part.ess.rho == pytest.approx(EssState.of(torch.tensor([8.0, 0.5, 4.0]).log()).rho, rel=1e-5)
