import pytest
import torch

from p2prl.errors import BadRecord
from p2prl.models.state import state_hash
from p2prl.models.tensors import write_tensors
from p2prl.records import Version
from p2prl.trainer.collate import collate
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient


def test_following_loads_the_weights_and_resets_the_optimiser(policy, recipe, tools, tmp_path) -> None:
    step = tools.make_step(policy, 2, 1)
    apply_gradient(policy, compute_gradient(policy, collate(step, 64), recipe), recipe, 1.0)
    state = policy.write_weights(tmp_path / "one")
    assert state_hash(tmp_path / "one") == state
    version = Version(1, 1, state)
    other = Policy.load(recipe, tmp_path / "models")
    other.follow(tmp_path / "one", version)
    assert other.version == version
    assert other.write_weights(tmp_path / "two") == state
    policy.follow(tmp_path / "one", version)
    assert all(map(torch.equal, policy.masters.values(), other.masters.values(), strict=True))
    assert policy.optimiser.moments == {}


def test_weights_of_another_model_change_nothing(policy, tmp_path) -> None:
    before, version = policy.write_weights(tmp_path / "before"), policy.version
    write_tensors({"other": torch.zeros(2)}, tmp_path / "other")
    with pytest.raises(BadRecord):
        policy.follow(tmp_path / "other", Version(1, 1, bytes(32)))
    assert policy.write_weights(tmp_path / "after") == before
    assert policy.version == version


def test_bfloat16_arithmetic_gives_a_float32_gradient(policy, recipe, tools) -> None:
    learner = recipe.learner.model_copy(update={"compute": "bfloat16"})
    low = Policy(policy.module, learner, policy.version)
    step = tools.make_step(policy, 2, 3)
    part = compute_gradient(low, collate(step, 64), recipe)
    assert all(value.dtype == torch.float32 and value.isfinite().all() for value in part.gradient)
    assert 0.5 < part.ess.rho < 1


@pytest.mark.parametrize("baseline", ["mean", "min_variance"])
def test_gradient_checkpointing_changes_no_gradient(policy, recipe, tools, tmp_path, baseline: str) -> None:
    objective = recipe.objective.model_copy(update={"baseline": baseline})
    plain = recipe.model_copy(update={"objective": objective})
    learner = recipe.learner.model_copy(update={"gradient_checkpointing": True})
    saving = plain.model_copy(update={"learner": learner})
    rows = collate(tools.make_step(policy, 3, 1), 64)
    other = Policy.load(saving, tmp_path / "models")
    runs = []
    for layer in other.module.model.layers:
        layer.self_attn.register_forward_pre_hook(lambda *_: runs.append(1))
    assert not any(isinstance(layer, torch.nn.Dropout) and layer.training for layer in other.module.modules())
    part, wanted = compute_gradient(other, rows, saving), compute_gradient(policy, rows, plain)
    assert len(runs) >= 2 * len(other.module.model.layers)  # each ran again in the backward pass
    assert part.faults == ()
    for mine, theirs in zip(part.gradient, wanted.gradient, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-5)
