"""Master weights that start off the bf16 grid lose no small step to rounding."""

import math

import pytest
import torch

from benchmarks.recipes import plain_recipe
from p2prl.recipe.sections import LearnerSection
from p2prl.records import Version
from p2prl.trainer import optimiser
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import Optimiser, Rate
from p2prl.trainer.parallel.ranks import Ranks, SharedOptimiser

CPU = torch.device("cpu")
RATE = 1e-5  # a fiftieth of the grid's spacing at 0.1


def policy_of(folder):
    return Policy.load(plain_recipe("addition")[0], folder)


@pytest.mark.parametrize(("seed", "share"), [(None, 0), (0, 1), (7, 1)])
@pytest.mark.parametrize("start", [0.1, -0.1])
def test_a_small_step_moves_the_rounded_weights_by_its_length_on_average(seed, share, start):
    weights = torch.full((300, 300), start).bfloat16()
    before = weights.double().mean()
    Optimiser({"w": weights}, LearnerSection(), CPU, seed).step({"w": torch.ones(300, 300)}, Rate(RATE))
    assert before - weights.double().mean() == pytest.approx(share * RATE, rel=0.1)


@pytest.mark.parametrize("value", [0.0, -0.0, 1.0, 1.0078125, -0.3, 1e-40, -math.inf])
def test_a_first_master_weight_rounds_to_its_parameter(value):
    weights = torch.full((70_000,), value).bfloat16()
    assert torch.equal(Optimiser({"w": weights}, LearnerSection(), CPU, 0).master("w").bfloat16(), weights)


def test_shards_start_as_the_whole_does(monkeypatch):
    monkeypatch.setattr(optimiser, "GPU_VALUES", 8)
    trained = {"w": torch.ones(500, 500)}
    shards = []
    for number in range(3):
        ranks = Ranks()
        ranks.number = number
        ranks.count = 3
        shards.append(Optimiser.master(SharedOptimiser(ranks, trained, LearnerSection(), CPU, 5), "w"))
    assert torch.equal(torch.cat(shards), Optimiser(trained, LearnerSection(), CPU, 5).master("w").flatten())


def test_learners_agree_and_draw_again_after_a_restart(tmp_path):
    leader = policy_of(tmp_path)
    standby = policy_of(tmp_path)
    first = leader.masters
    version = Version(1, 9, leader.write_weights(tmp_path / "weights"))
    for policy in (leader, standby):
        policy.follow(tmp_path / "weights", version)
    for name, master in leader.masters.items():
        assert torch.equal(master, standby.optimiser.master(name))
        assert not torch.equal(master, first[name]) and not torch.equal(master, master.bfloat16().float())


def test_going_back_to_weights_of_zero_leaves_finite_master_weights(tmp_path):
    policy = policy_of(tmp_path)
    policy.trained[0].data.zero_()
    version = Version(1, 1, policy.write_weights(tmp_path / "weights"))
    source = torch.Generator().manual_seed(0)
    for _ in range(2):
        policy.apply([torch.randn(value.shape, generator=source) for value in policy.trained], 1e-3)
    policy.follow(tmp_path / "weights", version, keeps_optimiser=True)
    assert all(master.isfinite().all() for master in policy.masters.values())
