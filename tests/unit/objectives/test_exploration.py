"""`gepo_explore` moves away from short answers that fail, and otherwise leaves a run as `gepo_token` has it."""

from dataclasses import replace

import pytest
import torch

from p2prl.objectives import find_objective
from p2prl.objectives.batch import Batch
from tests.batches import SETTINGS, draw, label, solve


def batch_of(rewards, logp):
    """`rewards` are [groups, completions], and `logp` is [groups * completions, tokens]."""
    rewards = torch.as_tensor(rewards, dtype=logp.dtype)
    mask = torch.ones(logp.shape, dtype=torch.bool)
    return Batch(torch.arange(len(logp)) // rewards.shape[1], mask, logp.detach(), rewards.flatten(), 0 * mask)


def test_only_a_group_far_below_the_batch_gets_the_unlikelihood_loss():
    logp = torch.full((8, 3), -0.1, dtype=torch.float64, requires_grad=True)
    batch = replace(batch_of([[0.02, 0.02], [0.1, 0.1], [0.88, 0.88], [1, 1]], logp), mean_reward=0.5)
    loss = -3.0 * (1 - 0.02 / 0.5) * (1 - logp[:2].sum(1).exp()).log().sum() / logp.numel()
    torch.testing.assert_close(
        solve("gepo_explore", {"explore": 3.0}, batch, logp)[1], torch.autograd.grad(loss, logp)[0]
    )


@pytest.mark.parametrize(
    ("rewards", "mean_reward", "explores"),
    [([[0, 0], [1, 0]], None, True), ([[0, 0], [1, 0]], 0.0, False), ([[0.01, 0.01], [0.8, 0.6]], None, False)],
    ids=["pass or fail", "the leader forbids it", "two scales"],
)
def test_without_a_leaders_word_only_rewards_that_pass_or_fail_are_explored(rewards, mean_reward, explores):
    logp = torch.full((4, 1), -0.1)
    batch = replace(batch_of(rewards, logp), mean_reward=mean_reward)
    assert bool(solve("gepo_explore", {}, batch, logp)[1][0] > 0) == explores


@pytest.mark.parametrize(("explore", "share"), [(2.0, 0.5), (0.0, 0.0)])
def test_failed_groups_count_as_explored_only_while_exploring_is_on(explore, share):
    logp = torch.full((4, 1), -0.1)
    _, metrics = find_objective("gepo_explore")(batch_of([[0, 0], [1, 0]], logp), logp, explore=explore)
    assert metrics["explored_fraction"] == share


@pytest.mark.parametrize("rewards", [[0.5, 0.5], [0.2, 0.2], [0.5, 0.4], [0.03, 0]])
def test_the_best_answer_to_a_prompt_that_pays_little_is_not_pushed_down(rewards):
    logp = torch.full((4, 1), -0.1)
    assert solve("gepo_explore", {}, replace(batch_of([rewards, [1, 1]], logp), mean_reward=0.5), logp)[1][0] <= 0


def test_a_likely_answer_in_a_failed_group_is_not_pushed_down_harder_than_a_worse_one():
    logp = torch.tensor([0.01, 0.9, 0.01, 0.5, 0.5, 0.5]).log()[:, None]
    batch = replace(batch_of([[0.04, 0.01, 0], [1, 1, 1]], logp), mean_reward=0.5)
    best, likely, worst = solve("gepo_explore", {}, batch, logp)[1][:3, 0]
    assert best < likely < worst


def test_long_completions_that_mostly_fail_have_the_gradient_of_gepo_token():
    logp = -0.01 * torch.rand(12, 32, generator=torch.Generator().manual_seed(0))
    batch = batch_of([[0, 0, 0, 0], [0, 0, 0, 0], [0, 1, 0, 0]], logp)
    assert torch.equal(*(solve(name, {}, batch, 2 * logp)[1] for name in ("gepo_explore", "gepo_token")))


@pytest.mark.parametrize("length", [1, 2, 16])
def test_a_common_short_answer_never_gains_on_a_better_rare_one(length):
    logp = torch.tensor([0.05, 0.45, 0.45, 0.5, 0.5]).log()[:, None].repeat(1, length) / length
    batch = batch_of([[0.501, 0.5, 0.5, 0, 0]], logp)
    new, old = (-solve(name, {}, batch, logp)[1][:, 0] for name in ("gepo_explore", "gepo_token"))
    assert new[0] > new[1] and old[0] < old[1]


@pytest.mark.parametrize(("name", "finds_it"), [("gepo_token", False), ("gepo_explore", True)])
def test_a_rare_right_answer_is_found_and_becomes_certain_beside_an_unsolvable_prompt(name, finds_it):
    source = torch.Generator().manual_seed(0)
    logits = torch.tensor([[-8.0, 0, -8], [0, 0, 0], [0, 3, 0]], requires_grad=True)
    rewards = torch.tensor([[1.0, 0, 0], [1, 0, 0], [0, 0, 0]])
    optimiser = torch.optim.SGD([logits], 2.0)
    for _ in range(120):
        tokens = torch.multinomial(logits.detach().softmax(1), 8, replacement=True, generator=source)
        logp = logits.log_softmax(1).gather(1, tokens).reshape(-1, 1)
        optimiser.zero_grad()
        find_objective(name)(batch_of(rewards.gather(1, tokens), logp), logp)[0].backward()
        optimiser.step()
    rare, easy, _ = logits.softmax(1)[:, 0].tolist()
    assert easy > 0.9 and (rare > 0.9) == finds_it and logits.isfinite().all()


@pytest.mark.parametrize("setting", SETTINGS, ids=label)
def test_an_objective_declares_truly_whether_equal_rewards_give_a_gradient(setting):
    batch, logp = draw(0)
    gradient = solve(*setting, replace(batch, reward=torch.ones_like(batch.reward)), logp)[1]
    assert find_objective(setting[0]).with_options(setting[1]).ignores_equal_rewards != bool(gradient.any())
