from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from p2prl.objectives.ess import EssState
from p2prl.recipe import Recipe, presets
from p2prl.recipe.sections import LearnerSection, LoraSection
from p2prl.records import Version
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import PartialGradient, by_group, merge, step_metrics
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import Optimiser, Rate
from p2prl.trainer.step import apply_gradient, compute_gradient
from p2prl.trainer.step_size import gradient_factor


def train(policy: Policy, recipe: Recipe, step):
    part = merge([compute_gradient(policy, collate(step, recipe.learner.max_age), recipe)])
    return apply_gradient(policy, part, recipe, step.on_policy_ess)


def small_batches(recipe: Recipe, tokens: int) -> Recipe:
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"micro_batch_tokens": tokens})})


def test_fresh_answers_are_on_policy(policy, recipe, tools) -> None:
    step = train(policy, recipe, tools.make_step(policy, 8, 1, on_policy_ess=0.0))
    assert step.metrics["ess_ratio"] > 0.999
    assert step.metrics["kl"] < 1e-6
    assert step.on_policy_ess > 0.999
    assert step.metrics["lr"] == pytest.approx(recipe.learner.learning_rate * step.metrics["unsolved_multiplier"])


LORA = {"training": "lora", "lora": LoraSection(rank=4, alpha=8.0), "learning_rate": 5e-3}


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, LORA], ids=["full", "lora"])
def test_it_learns(recipe, tools, tmp_path, changes: dict) -> None:
    """From the warm start, with a reward of about .75, ten steps raise it, and each changes the weights."""
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=changes)})
    policy, rewards = Policy.load(recipe, tmp_path / "models"), []
    for number in range(10):
        before = {name: master.clone() for name, master in policy.masters.items()}
        step = train(policy, recipe, tools.make_step(policy, 32, number))
        rewards.append(step.metrics["reward_mean"])
        assert step.skipped == ""
        assert any(not torch.equal(before[name], master) for name, master in policy.masters.items())
    assert sum(rewards[-3:]) / 3 > sum(rewards[:3]) / 3 + 0.02


def test_micro_batches_and_members_make_the_same_gradient(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 6, 2)
    whole = compute_gradient(policy, collate(step, 64), recipe)
    cut = compute_gradient(policy, collate(step, 64), small_batches(recipe, 64))
    halves = [
        msgspec.structs.replace(step, groups=step.groups[rows], group_ids=step.group_ids[rows], ages=step.ages[rows])
        for rows in (slice(0, 2), slice(2, 6))
    ]
    merged = merge([compute_gradient(policy, collate(half, 64), recipe) for half in halves])
    for other in (cut, merged):
        assert (other.num_completions, other.num_tokens, other.num_groups) == (48, whole.num_tokens, 6)
        assert other.ess.rho == pytest.approx(whole.ess.rho)
        assert other.sums["loss"] == pytest.approx(whole.sums["loss"], abs=1e-5)
        for mine, theirs in zip(other.gradient, whole.gradient, strict=True):
            torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("options", [{}, {"baseline": "min_variance"}], ids=["mean", "score norms"])
def test_groups_without_a_gradient_get_no_pass_and_count_all_the_same(policy, recipe, tools, options) -> None:
    step = tools.make_step(policy, 6, 5)
    for answer in range(8):
        step = tools.with_reward(tools.with_reward(step, 1, answer, 1.0), 4, answer, 0.0)
    objective = recipe.objective.model_copy(update=options)
    recipe = recipe.model_copy(update={"objective": objective})
    rows = collate(step, 64)
    whole = compute_gradient(policy, rows, recipe, passes_all=True)
    part = compute_gradient(policy, rows, recipe)
    assert (part.num_completions, part.num_groups) == (48, 6)
    assert (
        {group for group, _ in part.log_ratios}
        == {number for number, group in enumerate(step.groups) if group.has_advantage}
        != {*range(6)}
    )
    mine, theirs = step_metrics(part, "answer"), step_metrics(whole, "answer")
    for name in ("loss", "reward_mean", "completion_length", "fresh_fraction", "equal_reward_groups"):
        assert mine[name] == pytest.approx(theirs[name], abs=1e-5), name
    assert mine["entropy"] == pytest.approx(theirs["entropy"], rel=0.3), "about 70 sampled tokens estimate it"
    for mine, theirs in zip(part.gradient, whole.gradient, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-4)


def test_a_batch_without_a_gradient_runs_no_model_and_is_no_failure(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 2, 5)
    for answer in range(8):
        step = tools.with_reward(tools.with_reward(step, 0, answer, 1.0), 1, answer, 0.0)
    passes = []
    for module in policy.module.modules():
        module.register_forward_pre_hook(lambda *_: passes.append(1))
    made = apply_gradient(policy, compute_gradient(policy, collate(step, 64), recipe), recipe, 0.9)
    assert (passes, made.skipped, made.on_policy_ess, made.metrics["reward_mean"]) == ([], "", 0.9, 0.5)
    assert made.metrics["entropy"] > 0
    assert made.metrics.keys().isdisjoint({"kl", "ess_ratio"}), "they were not measured"


def test_the_module_always_holds_the_rounding_of_the_masters(policy, recipe, tools) -> None:
    train(policy, recipe, tools.make_step(policy, 4, 3))
    for name, parameter in policy.module.named_parameters():
        assert torch.equal(parameter.detach().float(), policy.masters[name].bfloat16().float())
    assert any(not torch.equal(master, master.bfloat16().float()) for master in policy.masters.values())


def test_a_bad_answer_does_not_stop_the_step(policy, recipe, tools) -> None:
    step = tools.with_reward(tools.make_step(policy, 4, 4), 0, 0, float("nan"))
    done = train(policy, recipe, step)
    assert done.skipped == ""
    assert done.metrics["answers"] == 31
    assert done.metrics["dropped_answers"] == 1


@pytest.mark.parametrize("name", ["gepo", "gepo_vcpo"])
def test_log_ratios_are_reported_for_each_group(policy, recipe, tools, name: str) -> None:
    """A worker that claims lower log-probs than it drew by shows up in its own group."""
    objective = recipe.objective.model_copy(update={"name": name})
    step = tools.make_step(policy, 4, 7)
    claims = step.groups[2].trajectories[3].completion
    lowered = np.frombuffer(claims.logprobs, "<f4") - 4.0
    lying = msgspec.structs.replace(claims, logprobs=lowered.astype("<f4").tobytes())
    changed = list(step.groups[2].trajectories)
    changed[3] = msgspec.structs.replace(changed[3], completion=lying)
    groups = list(step.groups)
    groups[2] = msgspec.structs.replace(groups[2], trajectories=tuple(changed))
    rows = collate(msgspec.structs.replace(step, groups=tuple(groups)), recipe.learner.max_age)
    part = compute_gradient(policy, rows, small_batches(recipe.model_copy(update={"objective": objective}), 64))
    told = by_group(part, 4)
    assert [len(ratios) for ratios in told] == [8] * 4
    for number, ratios in enumerate(told):
        expected = [4.0 * len(lowered)] if number == 2 else [0.0]
        assert sorted(ratios)[-1:] == pytest.approx(expected, abs=1e-3)
        assert sorted(ratios)[:-1] == pytest.approx([0.0] * 7, abs=1e-3)


def test_too_old_tokens_skip_the_step(policy, recipe, tools) -> None:
    before = {name: master.clone() for name, master in policy.masters.items()}
    done = train(policy, recipe, tools.make_step(policy, 2, 5, age=recipe.learner.max_age + 1))
    assert "none of its groups" in done.skipped
    assert done.metrics["skipped"] == 1.0
    assert all(torch.equal(before[name], master) for name, master in policy.masters.items())


def test_a_broken_gradient_skips_the_step_and_leaves_the_weights(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 2, 6)
    part = compute_gradient(policy, collate(step, 64), recipe)
    part.gradient[0].view(-1)[0] = float("inf")
    before = {name: master.clone() for name, master in policy.masters.items()}
    done = apply_gradient(policy, part, recipe, 1.0)
    assert "gradient" in done.skipped and done.metrics["skipped"] == 1.0
    assert all(torch.equal(before[name], master) for name, master in policy.masters.items())


def test_broken_weights_skip_the_step(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 2, 7)
    with torch.no_grad():
        next(policy.module.parameters()).fill_(float("nan"))
    done = train(policy, recipe, step)
    assert "not finite" in done.skipped


@pytest.mark.parametrize(("power", "multiplier"), [(0.5, 0.5), (1.0, 0.25)])
def test_stale_answers_take_a_smaller_step(policy, recipe, tools, power: float, multiplier: float) -> None:
    recipe = recipe.model_copy(update={"objective": recipe.objective.model_copy(update={"step_power": power})})
    done = train(policy, recipe, tools.make_step(policy, 4, 8, on_policy_ess=4.0))
    assert done.metrics["lr_multiplier"] == pytest.approx(multiplier, abs=1e-3)
    usual = recipe.learner.learning_rate * done.metrics["unsolved_multiplier"]
    assert done.metrics["lr"] == pytest.approx(usual * multiplier, rel=1e-2)


@pytest.mark.parametrize(("on", "highest", "multiplier"), [(True, 1.0, 0.25), (True, 0.9, 1.0), (False, 1.0, 1.0)])
def test_solved_groups_shorten_the_step(policy, recipe, tools, on: bool, highest: float, multiplier: float) -> None:
    """Groups whose answers are all wrong, or below 1, are not solved unless the recipe says so."""
    recipe = recipe.model_copy(update={"objective": recipe.objective.model_copy(update={"step_unsolved": on})})
    step = tools.make_step(policy, 4, 8)
    for group in range(4):
        for answer in range(8):
            step = tools.with_reward(step, group, answer, highest if group else 0.0)
    done = train(policy, recipe, step)
    assert done.metrics["unsolved_multiplier"] == multiplier
    assert done.metrics["lr"] == pytest.approx(recipe.learner.learning_rate * multiplier, rel=1e-3)


def test_the_rate_falls_to_0_over_the_versions_of_a_recipe(policy, recipe, tools) -> None:
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"versions": 4})})
    shares = []
    for number in (0, 1, 4, 9):
        policy.version = Version(1, number, bytes(32))
        metrics = train(policy, recipe, tools.make_step(policy, 2, number)).metrics
        shares.append(metrics["lr"] / metrics["unsolved_multiplier"] / recipe.learner.learning_rate)
    assert shares == pytest.approx([1.0, 0.75, 0.0, 0.0], abs=1e-3)


def push(policy: Policy, recipe: Recipe, norm: float) -> tuple[dict[str, float], float]:
    """Make a step of a gradient with this norm. Return its metrics, and how far the masters moved."""
    before = [master.clone() for master in policy.masters.values()]
    drawn = [torch.ones_like(master) for master in before]
    length = sum(master.numel() for master in before) ** 0.5
    part = PartialGradient(
        [value * norm / length for value in drawn], EssState.of(torch.zeros(1)), num_completions=1, num_groups=1
    )
    metrics = apply_gradient(policy, part, recipe, 1.0).metrics
    moved = [master - old for master, old in zip(policy.masters.values(), before, strict=True)]
    return metrics, sum(value.double().square().sum().item() for value in moved) ** 0.5


@pytest.mark.parametrize(("times", "multiplier", "longer"), [(1.0, 0.1, 1.0), (0.0, 1.0, 1.35)])
def test_a_batch_with_ten_times_the_usual_gradient_is_held_back(
    policy, recipe, tmp_path, times: float, multiplier: float, longer: float
) -> None:
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"relative_grad_norm": times})})
    push(policy, recipe, 0.01)
    for state in policy.optimiser.moments.values():  # as after a thousand such steps
        state["exp_avg"].mul_(10)
        state["exp_avg_sq"].mul_(100)
    policy.optimiser.num_steps = 1000
    metrics, usual = push(policy, recipe, 0.01)
    assert metrics["grad_multiplier"] == pytest.approx(1.0, abs=1e-3)
    metrics, moved = push(policy, recipe, 0.1)
    assert metrics["grad_norm"] == pytest.approx(0.1, rel=1e-3)
    assert metrics["grad_multiplier"] == pytest.approx(multiplier, rel=1e-3)
    assert moved == pytest.approx(usual * longer, rel=0.02)

    policy.write_weights(tmp_path / "weights")
    policy.follow(tmp_path / "weights", policy.version)  # as a new learner does
    assert push(policy, recipe, 0.1)[0]["grad_multiplier"] == 1.0


@pytest.mark.parametrize("is_steady", [True, False])
def test_the_usual_norm_of_a_steady_recipe_outlasts_batches_without_a_gradient(policy, recipe, is_steady) -> None:
    rules = {"relative_grad_norm": presets.RELATIVE_GRAD_NORM, "steady": is_steady, "betas": (0.5, 0.5)}
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=rules)})
    policy.optimiser = Optimiser(policy.optimiser._trained, recipe.learner, policy.device)
    for norm in [0.001] * 10 + [0.01, 0.0, 0.0, 0.0] * 8:
        push(policy, recipe, norm)
    assert (push(policy, recipe, 0.01)[0]["grad_multiplier"] == 1.0) == is_steady


@pytest.mark.slow
def test_steps_keep_their_length_over_ten_thousand_noisy_gradients(recipe) -> None:
    """The values have the gradients of a model of 0.6B, which lie near Adam's epsilon once a clip has decayed."""
    size, source = 256, torch.Generator().manual_seed(1)
    optimiser = Optimiser({"w": torch.zeros(size)}, LearnerSection(), torch.device("cpu"))
    stand_in: Any = SimpleNamespace(optimiser=optimiser, _num_trained=size)
    places = []
    for step in range(10_000):
        gradient = 1e-5 * torch.randn(size, generator=source) * (torch.randn(1, generator=source) / 2).exp()
        usual = Policy.usual_gradient_norm(stand_in)
        assert usual or step <= 10
        factor = gradient_factor(gradient.norm().item(), 1.0, usual, presets.RELATIVE_GRAD_NORM)
        optimiser.step({"w": factor * gradient}, Rate(1e-6, step))
        places += [optimiser.master("w").clone()] if step % 20 == 0 else []
    lengths = torch.stack(places[10:]).diff(dim=0).norm(dim=1)
    assert lengths.min() / lengths[:25].mean() > 0.5 and lengths.max() / lengths[:25].mean() < 2


def test_the_first_gradient_after_none_at_all_still_trains(policy, recipe) -> None:
    """On a hard task all answers may be wrong at first; a limit of 0 times the gradient would last for good."""
    assert [push(policy, recipe, 0.0)[1] for _ in range(12)] == [0.0] * 12
    metrics, moved = push(policy, recipe, 0.01)
    assert metrics["grad_multiplier"] == 1.0 and moved > 0


def test_equal_rewards_give_no_gradient(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 1, 9)
    for answer in range(8):
        step = tools.with_reward(step, 0, answer, 0.1)
    part = compute_gradient(policy, collate(step, 64), recipe)
    assert all(not value.any() for value in part.gradient)
    assert part.sums["equal_reward_groups"] == 1


@pytest.mark.parametrize(
    ("keys", "rewards", "unsolved"),
    [
        ({"solved": "best"}, [(0.6, 0.6), (0.6, 0.1), (0.1, 0.1), (0.0, 0.0)], 0.75),
        ({"solved": "best"}, [(0.0, 0.0), (0.0, 0.0)], 1.0),
        ({"solved": "best"}, [(0.05, 0.05), (0.05, 0.01)], 1.0),
        ({"solved": "best"}, [(0.6, 0.1)], 1.0),
        ({"solved": "best", "reward_noise": 0.1}, [(0.63, 0.57), (0.61, 0.02)], 0.5),
        ({"solved": "best", "reward_noise": 0.1}, [(0.03, 0.07), (0.09, 0.02)], 1.0),
        ({"reward_noise": 0.1}, [(0.93, 0.97), (0.8, 0.8)], 0.5),
    ],
    ids=["never 1", "all wrong", "consolation", "one group", "noise", "only noise", "noise below 1"],
)
def test_solved_can_mean_as_good_as_it_gets(policy, recipe, tools, keys: dict, rewards: list, unsolved: float) -> None:
    recipe = recipe.model_copy(update={"objective": recipe.objective.model_copy(update=keys)})
    step = tools.make_step(policy, len(rewards), 8, group_size=2)
    for group, (one, other) in enumerate(rewards):
        step = tools.with_reward(tools.with_reward(step, group, 0, one), group, 1, other)
    metrics = train(policy, recipe, step).metrics
    assert metrics["lr"] == pytest.approx(recipe.learner.learning_rate * unsolved, rel=1e-3)
    assert metrics["solved_groups"] == (1 - unsolved) * len(rewards)
