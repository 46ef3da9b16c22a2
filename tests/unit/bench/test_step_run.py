"""Check that the benchmark times a learner's real step, and that the naive step has the same gradient."""

from unittest.mock import patch

import msgspec
import pytest
import torch

from benchmarks.harness.processes import PLAN
from benchmarks.speed import step_run
from benchmarks.speed.step import VARIANTS, Plan
from p2prl.recipe import find
from p2prl.trainer.collate import collate
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import compute_gradient

TINY = Plan(recipe="addition", num_groups=3, prompt_tokens=20, answer_tokens=6, num_rounds=1, max_s=60.0)


@pytest.fixture
def policy(tmp_path) -> Policy:
    torch.set_num_threads(1)
    return Policy.load(find("addition")[0], tmp_path / "models")


def test_the_batch_has_the_shape_of_the_plan(policy) -> None:
    rows = collate(step_run.draw(policy, TINY), 64)
    assert rows.ids.shape == (24, 26) and rows.num_dropped == 0
    assert rows.batch.live.all() and rows.batch.mask.all()
    assert sorted(rows.batch.age.unique().tolist()) == [0, 1, 2]
    assert all(len(rows.batch.reward[rows.batch.group == group].unique()) == 2 for group in range(3))


def test_the_naive_step_is_the_same_step(policy) -> None:
    rows = collate(step_run.draw(policy, TINY), 64)
    recipe = step_run.variant_recipe(find("addition")[0], "vcpo")
    batched, naive = compute_gradient(policy, rows, recipe), step_run.naive_part(policy, rows, recipe)
    assert batched.faults == () and batched.sums["baseline_min_variance"] == 24
    assert naive.ess.rho == pytest.approx(batched.ess.rho, rel=1e-4)
    assert any(value.any() for value in naive.gradient)
    for mine, theirs in zip(naive.gradient, batched.gradient, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("variant", VARIANTS)
def test_only_the_naive_variant_times_the_naive_step(policy, variant) -> None:
    with patch.object(step_run, "naive_part", wraps=step_run.naive_part) as naive_part:
        step_run.timed(policy, step_run.draw(policy, TINY), variant, find("addition")[0])
    assert naive_part.called == (variant == "naive")


@pytest.mark.slow
async def test_every_variant_is_timed_and_no_weight_moves(policy, tmp_path) -> None:
    (tmp_path / PLAN).write_bytes(msgspec.json.encode(TINY))
    found = await step_run.measure(tmp_path)
    assert len(found.rounds) == 1 and found.rounds[0].keys() == set(VARIANTS) == found.peak_bytes.keys()
    assert all(value > 0 for value in (*found.rounds[0].values(), *found.peak_bytes.values()))
    assert found.num_tokens == 24 * 26
    step = step_run.draw(policy, TINY)
    before = [parameter.detach().clone() for parameter in policy.module.parameters()]
    for variant in VARIANTS:
        step_run.timed(policy, step, variant, find("addition")[0])
    assert all(torch.equal(mine, now) for mine, now in zip(before, policy.module.parameters(), strict=True))
