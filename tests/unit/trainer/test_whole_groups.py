"""An objective that needs whole groups has one gradient, whether or not its groups fit into a micro-batch."""

import pytest
import torch

from p2prl.recipe.presets import HUB_OBJECTIVE
from p2prl.recipe.sections import ObjectiveSection
from p2prl.trainer.collate import collate
from p2prl.trainer.micro_batches import split_by_group
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import compute_gradient


@pytest.mark.slow
@pytest.mark.parametrize("penalties", [{}, {"kl_base": 0.1, "entropy_floor": 0.5}])
@pytest.mark.parametrize(("budget", "cuts_groups"), [(40, False), (10, True)])
def test_micro_batches_change_nothing(recipe, tools, tmp_path, penalties, budget, cuts_groups):
    recipe = recipe.model_copy(update={"objective": ObjectiveSection(**HUB_OBJECTIVE, **penalties)})
    policy = Policy.load(recipe, tmp_path / "models")
    small = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"micro_batch_tokens": budget})})
    rows = collate(tools.make_step(policy, 8, 2), 64)
    rows.batch.behavior_logp.mul_(0.7)  # so that the pull acts
    batches, oversized = split_by_group(policy, rows, budget)
    assert len(batches) + cuts_groups > 1
    assert oversized.batch.live.any() == cuts_groups
    whole = compute_gradient(policy, rows, recipe)
    cut = compute_gradient(policy, rows, small)
    assert whole.gradient[0].any()
    assert cut.sums == pytest.approx(whole.sums, rel=1e-4, abs=1e-4)
    assert cut.ess_weights.rho == pytest.approx(whole.ess_weights.rho, rel=1e-5)
    torch.testing.assert_close(cut.gradient, whole.gradient, rtol=1e-4, atol=1e-4)
