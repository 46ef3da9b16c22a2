"""With a KL penalty, a work unit of equal rewards has a gradient of rounding errors, which must bar nobody."""

from itertools import product

import pytest

from benchmarks.recipes import plain_recipe
from p2prl.learner.committee.leader import unit_of
from p2prl.recipe import Recipe, presets
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request
from tests.unit.trainer.conftest import make_step, with_reward


@pytest.mark.slow
@pytest.mark.parametrize(("name", "rate", "share"), [("addition", 3e-5, 0.01), ("addition-lora", 3e-4, 1.0)])
def test_another_precision_passes_and_an_invented_reward_does_not(tmp_path, monkeypatch, name, rate, share):
    values = plain_recipe(name)[0].model_dump(by_alias=True)
    values["objective"] = presets.HUB_OBJECTIVE | {"kl_base": 0.04}
    values["learner"] |= {"committee": 2, "compute": "auto", "learning_rate": rate, "part_share": share}
    recipe = Recipe.model_validate(values)

    def trainer_in(dtype):
        monkeypatch.setattr("p2prl.trainer.model.policy.fastest_dtype", lambda device: dtype)
        return Trainer(recipe, Policy.load(recipe, tmp_path / "models"), tmp_path / dtype / "checkpoints")

    def passes(computed, asked, group_id):
        path = str(tmp_path / "partial")
        assert reply_to(member, protocol.Compute(0, unit_of(computed, [group_id]), path)) == protocol.Computed(0)
        return isinstance(reply_to(leader, protocol.Check(0, unit_of(asked, [group_id]), path, None)), protocol.Checked)

    leader, member = trainer_in("bfloat16"), trainer_in("float32")
    report = reply_to(leader, train_request(0, make_step(member._policy, 4, 0), tmp_path)).report
    reply_to(member, protocol.Follow(0, report.path, report.version))
    equal = varied = make_step(member._policy, 4, 1)
    for place in product(range(4), range(8)):
        equal = with_reward(equal, *place, 0.0)
    assert all(passes(equal, equal, group_id) for group_id in equal.group_ids)
    forged = [name for name, group in zip(varied.group_ids, varied.groups, strict=True) if group.has_advantage]
    assert forged and not any(passes(varied, equal, group_id) for group_id in forged)
