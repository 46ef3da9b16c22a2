"""`gepo_token` follows the manual's formula, and a worker's false log-probs gain little."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from p2prl.errors import BatchError
from p2prl.objectives import regression
from p2prl.objectives.batch import Batch
from tests.batches import draw, solve


def coefficients(batch, logp):
    batch = batch.prepare()
    return regression.coefficients(batch, torch.where(batch.mask, logp, 0.0), beta=1.0, min_spread=0.35)[0]


def graded(seed, num_groups=3):
    batch, logp = draw(seed, num_groups, size=8)
    reward = torch.rand(len(logp), generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return replace(batch, reward=reward, score_norm=None), logp


@pytest.mark.parametrize("seed", range(5))
def test_it_equals_the_formula_of_the_manual(seed):
    batch, logp = graded(seed, num_groups=1)
    logp = 2 * logp  # so that the pull reaches its bound for some completions
    live = batch.live
    p, q = ((values * batch.mask).sum(1)[live].numpy() for values in (logp, batch.behavior_logp))
    reward = batch.reward[live].numpy()
    v = np.exp(p / batch.length[live].numpy()) ** 0.5
    v /= v.sum()
    spread = max(reward.std(ddof=1), 0.35)
    advantage = (reward - v @ reward) / spread
    c = len(v) * v * (advantage - np.clip((p - q - v @ (p - q)) / -q.mean(), -abs(advantage), abs(advantage)))
    up = c[c > 0].sum()
    down = -c[c < 0].sum()
    c *= min(up, down) / np.where(c > 0, up, down)
    is_good = reward > max(reward.mean(), v @ reward)
    c[is_good] = np.maximum(c, reward**2 * (reward - reward.mean()) / spread)[is_good]
    assert coefficients(batch, logp)[live].numpy() == pytest.approx(c)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e6])
def test_false_log_probs_at_most_double_a_gradient_and_never_reverse_it(scale):
    for seed in range(20):
        batch, logp = graded(seed)
        honest = coefficients(replace(batch, behavior_logp=logp), logp)
        forged = coefficients(replace(batch, behavior_logp=scale * draw(seed + 100, size=8)[0].behavior_logp), logp)
        assert (forged * honest >= 0).all()
        assert (forged.abs() <= 2 * honest.abs() + 1e-12).all()


def test_a_bad_completion_is_pushed_down_far_beyond_a_clip_but_not_for_ever():
    batch, _ = draw(0, num_groups=1, size=2)
    sampled = torch.full_like(batch.behavior_logp, -2.0)
    batch = replace(batch, mask=sampled < 0, behavior_logp=sampled, reward=torch.tensor([0.0, 1.0]).double())
    fallen = torch.tensor([[1.0], [0.0]])
    assert coefficients(batch, sampled - fallen)[0] < -0.3
    assert coefficients(batch, sampled - 5 * fallen).tolist() == pytest.approx([0.0, 0.5**0.5])


def test_a_part_of_a_group_is_refused():
    batch, logp = graded(0)
    with pytest.raises(BatchError, match="whole groups"):
        solve("gepo_token", {}, batch.split([0, 1, 2]), logp[:3])


@pytest.mark.parametrize(("lengths", "power"), [((8, 24), 0.125), ((100, 4000), 1.0)])
def test_gepo_token_weighs_all_tokens_alike_and_corrects_each_of_a_long_completion(lengths, power):
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    sampled = torch.full(mask.shape, -2.0, dtype=torch.float64)
    batch = Batch(torch.zeros(2).long(), mask, sampled, torch.tensor([1.0, 0.0]).double(), mask.long())
    fresh = -solve("gepo_token", {}, batch, sampled)[1] * sum(lengths)
    assert fresh[mask].tolist() == pytest.approx([0.5**0.5] * lengths[0] + [-(0.5**0.5)] * lengths[1])

    moved = sampled.clone()
    moved[1, :2] += torch.tensor([-3.0, 1.5])
    stale = -solve("gepo_token", {}, batch, moved)[1] * sum(lengths)
    weights = stale[1, :3] / coefficients(batch, moved)[1]
    assert weights.tolist() == pytest.approx([np.exp(-3 * power), min(np.exp(1.5 * power), 2.0), 1.0])


def test_gepo_token_restores_a_step_that_the_policy_has_lost_since_it_was_sampled():
    """Both completions begin with the same token, whose gradients cancel on-policy."""
    sampled = torch.full((2, 200), -0.2, dtype=torch.float64)
    mask = torch.ones_like(sampled, dtype=torch.bool)
    batch = Batch(torch.zeros(2).long(), mask, sampled, torch.tensor([1.0, 0.0]).double(), mask.long())
    moved = sampled.clone()
    moved[:, 0] -= 5.0
    fresh, stale = (-solve("gepo_token", {}, batch, logp)[1][:, 0] for logp in (sampled, moved))
    assert fresh.sum().item() == pytest.approx(0.0)
    assert stale.sum().item() == pytest.approx(fresh[0].item() * (1 - np.exp(-5.0)))
