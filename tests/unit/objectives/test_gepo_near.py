"""GEPO's options `near`, `clip_high`, `kl` and `min_spread` against a computation in numpy, answer by answer."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from p2prl.objectives import find_objective
from p2prl.objectives.batch import Batch
from tests.batches import draw

NEAR, KL, CLIP = 0.03, 0.5, 0.2


def reference(
    batch: Any, logp: torch.Tensor, near: float, kl: float, clip_high: float | None
) -> tuple[float, np.ndarray, int]:
    """Return the loss, its gradient, and how many answers count as near. Written from the formulas of the docstring."""
    rows = [np.flatnonzero(row) for row in batch.mask.numpy()]
    live = [number for number, tokens in enumerate(rows) if len(tokens)]
    p, q, reward, group = logp.numpy(), batch.behavior_logp.numpy(), batch.reward.numpy(), batch.group.numpy()
    loss, gradient, num_near = 0.0, np.zeros_like(p), 0
    for i in live:
        tokens, own = rows[i], [j for j in live if group[j] == group[i]]
        mean_q = {j: float(np.mean(q[j, rows[j]])) for j in own}
        expectation = sum(math.exp(2 * each) for each in mean_q.values()) / sum(map(math.exp, mean_q.values()))
        moved = q[i, tokens] - p[i, tokens]
        k = float(np.mean(np.exp(moved) - moved - 1))
        num_near += k < near
        weight = math.exp(np.mean(p[i, tokens])) / (math.exp(mean_q[i]) if k < near else expectation)
        advantage = reward[i] - np.mean([reward[j] for j in own])
        clipped = min(max(weight, 1 - CLIP), 1 + (CLIP if k < near or clip_high is None else clip_high))
        loss += kl * k - min(weight * advantage, clipped * advantage)
        slope = -weight * advantage if weight * advantage <= clipped * advantage else 0.0
        gradient[i, tokens] = (slope + kl * (1 - np.exp(moved))) / len(tokens)
    return loss / len(live), gradient / len(live), num_near


@pytest.mark.parametrize("clip_high", [None, 1.0])
@pytest.mark.parametrize(("near", "kl"), [(NEAR, 0.0), (0.0, KL), (NEAR, KL)])
@pytest.mark.parametrize("seed", range(5))
def test_loss_and_gradient_are_the_reference(seed: int, near: float, kl: float, clip_high: float | None) -> None:
    batch, logp = draw(seed, num_groups=6)
    wanted, gradient, num_near = reference(batch, logp, near, kl, clip_high)
    assert not near or 0 < num_near < len(logp)
    leaf = logp.clone().requires_grad_()
    loss, _ = find_objective("gepo")(batch, leaf, clip=CLIP, clip_high=clip_high, near=near, kl=kl)
    loss.backward()
    assert float(loss.detach()) == pytest.approx(wanted, rel=1e-9)
    assert leaf.grad is not None
    np.testing.assert_allclose(leaf.grad.numpy(), gradient, atol=1e-12)
    mine = logp.clone().requires_grad_()
    find_objective("gepo_vcpo")(batch, mine, clip=CLIP, clip_high=clip_high, baseline="mean", near=near, kl=kl)[
        0
    ].backward()
    torch.testing.assert_close(mine.grad, leaf.grad)


@pytest.mark.parametrize(("age", "has_gradient"), [(4, False), (5, True)])
def test_clip_high_keeps_the_gradient_of_a_right_answer_unless_it_is_near(age: int, has_gradient: bool) -> None:
    sampled = torch.full((2, 1), math.log(0.3))
    batch = Batch(
        torch.zeros(2, dtype=torch.long), torch.ones(2, 1, dtype=torch.bool), sampled, torch.tensor([1.0, 0.0]),
        torch.full((2, 1), age),
    )  # fmt: skip
    logp = torch.tensor([[0.45], [0.15]]).log().requires_grad_()  # weights of 1.5 and 0.5
    options = {"clip": 0.05, "clip_high": 1.0, "near": 9.0, "near_age": 4}
    objective = find_objective("gepo_vcpo").with_options(options)
    (gradient,) = torch.autograd.grad(objective(batch, logp)[0], logp)
    assert (gradient[:, 0] != 0).tolist() == [has_gradient, False]
    assert objective.log_weights(batch.prepare(), logp).isfinite().tolist() == [has_gradient, False]
    assert objective(batch, logp, clip=None, clip_high=0.1)[1]["clip_fraction"] == 0


@pytest.mark.parametrize(("gap", "divisor"), [(1.0, math.sqrt(0.5)), (0.01, 0.25), (0.0, 0.25)])
def test_min_spread_divides_by_the_spread_of_the_rewards_but_keeps_noise_small(gap: float, divisor: float) -> None:
    logp = torch.full((2, 1), math.log(0.3), requires_grad=True)
    rewards, zeros = torch.tensor([1.0, 1.0 - gap]), torch.zeros(2, 1, dtype=torch.long)
    batch = Batch(zeros[:, 0], zeros == 0, logp.detach(), rewards, zeros)
    (gradient,) = torch.autograd.grad(find_objective("gepo_vcpo")(batch, logp, min_spread=0.25)[0], logp)
    assert gradient[:, 0].tolist() == pytest.approx([-gap / 4 / divisor, gap / 4 / divisor], rel=1e-4)


def test_a_fresh_answer_weighs_1_and_is_never_clipped() -> None:
    batch, _ = draw(7)
    near = find_objective("gepo").with_options({"clip": 0.01, "near": 0.02})
    assert near(batch, batch.behavior_logp)[1]["clip_fraction"] == 0.0
    torch.testing.assert_close(
        near.log_weights(batch.prepare(), batch.behavior_logp), torch.zeros(int(batch.mask.any(1).sum())).double()
    )
    assert near(batch, batch.behavior_logp, near=0.0)[1]["clip_fraction"] > 0.3


@pytest.mark.parametrize("name", ["gepo", "gepo_vcpo"])
def test_an_answer_with_a_token_older_than_near_age_or_before_near_from_keeps_gepos_weight(name: str) -> None:
    batch, logp = draw(3, num_groups=6)
    is_old = torch.arange(len(logp)) % 2 == 1
    age = torch.where(batch.mask, 4, 99)  # padding has no age
    age[is_old, batch.mask.int().argmax(1)[is_old]] = 5
    batch = replace(batch, age=age).prepare()

    def weights(**options: float) -> torch.Tensor:
        return find_objective(name).with_options({"clip": None, **options}).log_weights(batch, logp)

    wanted = torch.where(is_old[batch.live], weights(), weights(near=9.0))
    assert not torch.allclose(wanted, weights()) and not torch.allclose(wanted, weights(near=9.0))
    torch.testing.assert_close(weights(near=9.0, near_age=4), wanted)
    torch.testing.assert_close(weights(near=9.0, near_from=5), weights())
    batch = replace(batch, step=5)
    torch.testing.assert_close(weights(near=9.0, near_from=5), weights(near=9.0))
