"""The recipe's penalties and its step by segments, in whole steps of the built-in policy."""

from dataclasses import replace

import msgspec
import pytest
import torch

from benchmarks.recipes import plain_recipe
from p2prl.recipe import find
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import all_logprobs, with_base
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import partials
from p2prl.trainer.parallel.gradient_sum import GradientSum
from p2prl.trainer.parallel.partials import weights_sample
from p2prl.trainer.step import apply_gradient, compute_gradient
from tests.e2e.recipe_files import write_recipe
from tests.unit.trainer.test_partials import recipe_with, relative_error
from tests.unit.trainer.test_step import train


@pytest.mark.parametrize("name", ["addition", "addition-lora"])
def test_the_kl_penalty_leads_back_to_version_0(tools, tmp_path, name: str) -> None:
    recipe = recipe_with(plain_recipe(name)[0], objective={"kl_base": 1.0}, learner={"betas": (0.0, 0.99)})
    policy = Policy.load(recipe, tmp_path)
    step = tools.make_step(policy, 8, 1)
    rows = collate(step, 64)
    base = all_logprobs(policy, rows, 4096)
    assert train(policy, recipe, step).metrics["token_kl_base"] < 1e-9
    moved = all_logprobs(policy, rows, 4096)
    torch.testing.assert_close(with_base(policy, rows, 4096).batch.base_logp, base)
    assert torch.equal(all_logprobs(policy, rows, 4096), moved) and not torch.allclose(moved, base, atol=0.01)

    alone = tools.make_step(policy, 64, 2, group_size=1)  # no advantage: only the penalty has a gradient
    found = [train(policy, recipe, alone).metrics["token_kl_base"] for _ in range(4)]
    assert found[-1] < 0.7 * found[0]


@pytest.mark.slow
@pytest.mark.parametrize("baseline", ["mean", "min_variance"])
def test_the_floor_raises_entropy_however_a_step_is_cut(policy, recipe, tools, baseline: str) -> None:
    recipe = recipe_with(recipe, objective={"entropy_floor": 1.0, "baseline": baseline, "step_unsolved": False})
    step = tools.make_step(policy, 64, 2, group_size=1)
    small = recipe_with(recipe, learner={"micro_batch_tokens": 256})
    assert (
        relative_error(*(compute_gradient(policy, collate(step, 64), each).gradient for each in (recipe, small))) < 1e-4
    )
    found = [train(policy, recipe, step).metrics["entropy"] for _ in range(4)]
    assert found[-1] > 1.1 * found[0]


@pytest.mark.parametrize("name", ["gepo_explore", "grpo"])
def test_a_solved_batch_does_not_silence_the_loss(policy, tools, tmp_path, name):
    settings = {"objective.name": name, "objective.entropy_floor": 1.0}
    recipe, _ = find(write_recipe(tmp_path, settings))
    step = tools.make_step(policy, 1, 2, group_size=2)
    for answer in range(2):
        step = tools.with_reward(step, 0, answer, 1.0)
    metrics = train(policy, recipe, step).metrics
    assert metrics["grad_norm"] > 0 and metrics["lr"] > 0


def test_segments_size_a_step_of_parts(policy, recipe, tools, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("p2prl.objectives.batch.SEGMENT_TOKENS", 2)
    recipe, step = recipe_with(recipe, objective={"step_size": "segments"}), tools.make_step(policy, 8, 1)
    train(policy, recipe, step)
    partials.write(
        tmp_path / "part",
        compute_gradient(policy, collate(step, 64), recipe, passes_all=True),
        step,
        recipe,
        weights_sample(policy, step),
    )
    total = GradientSum(policy, recipe)
    total.add_file(step, collate(step, 8), tmp_path / "part", float("inf"))
    part = total.take()
    assert part.ess_weights.n > part.num_completions
    assert part.ess.rho < apply_gradient(policy, part, recipe, 1.0).metrics["lr_multiplier"] == part.ess_weights.rho < 1


def test_the_rate_rises_over_the_warm_up(policy, recipe, tools) -> None:
    recipe = recipe_with(recipe, objective={"step_size": "none", "step_unsolved": False}, learner={"warmup_steps": 4})
    step = tools.make_step(policy, 2, 1)
    for version, share in ((0, 0.25), (2, 0.75), (9, 1.0)):
        policy.version = msgspec.structs.replace(policy.version, step=version)
        assert train(policy, recipe, step).metrics["lr"] == pytest.approx(share * recipe.learner.learning_rate)


@pytest.mark.parametrize("baseline", ["mean", "min_variance"])
def test_truncated_completions_give_no_gradient_and_stay_in_the_baseline(policy, recipe, tools, baseline) -> None:
    plain = recipe_with(recipe, objective={"baseline": baseline, "clip": None})
    masking = recipe_with(plain, objective={"mask_truncated": True})
    step = tools.make_step(policy, 4, 1)
    for trajectory in (each for group in step.groups for each in group.trajectories):
        msgspec.structs.force_setattr(trajectory.completion, "finish_reason", "stop" if trajectory.reward else "length")
    rows = collate(step, 64)
    assert torch.equal(rows.batch.is_truncated, rows.batch.reward == 0)
    opposite = replace(rows, batch=replace(rows.batch, is_truncated=~rows.batch.is_truncated))
    whole = compute_gradient(policy, rows, plain)
    right, wrong = (compute_gradient(policy, each, masking) for each in (rows, opposite))
    assert relative_error(whole.gradient, list(map(torch.add, right.gradient, wrong.gradient, strict=True))) < 1e-4
    assert right.sums == whole.sums
    none = replace(rows, batch=replace(rows.batch, is_truncated=rows.batch.live))
    assert not any(value.any() for value in compute_gradient(policy, none, masking).gradient)
