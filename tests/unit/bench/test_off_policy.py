"""The schedules and figures of `bin/bench off-policy`."""

from statistics import fmean

import pytest

from benchmarks.staleness.off_policy import split_objectives, summary
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, recipe_for, schedule
from p2prl.errors import ConfigError
from p2prl.recipe import find
from p2prl.recipe.presets import OBJECTIVES
from p2prl.recipe.sections import ObjectiveSection


def test_schedules_have_the_delays_that_they_name():
    assert schedule("0+2", 0, 4, 2) == ((0, 0), (1, 0), (2, 0), (3, 1))
    drawn = list(enumerate(schedule("lognormal:24", 0, 400, 4)))[200:]
    assert fmean(step - version for step, versions in drawn for version in versions) == pytest.approx(24, abs=2)
    with pytest.raises(ConfigError, match="lognormal:24"):
        schedule("-1", 0, 4, 2)


def test_objectives_get_their_presets_and_rivals_none_of_our_rules():
    recipe = find("smollm2-chain-sum")[0]
    assert recipe_for(recipe, "default").swarm_id == recipe.swarm_id
    for name, preset in OBJECTIVES.items():
        assert recipe_for(recipe, name).objective == ObjectiveSection(**preset)
    assert recipe_for(recipe, "gepo_token:beta=3.0").objective.options["beta"] == 3.0
    assert recipe_for(recipe, "grpo").objective.step_size == "none"


def test_the_share_of_the_gain_compares_equal_seeds_at_equal_steps():
    def run(staleness, seed, *rewards):
        return Run(
            "task", {}, Evaluation(8, 0), Arm("grpo", staleness), seed, dict(zip((0, 10, 20), rewards, strict=False))
        )

    row = summary([run("4", 0, 0.2, 0.5, 0.9)], [run("0", 0, 0.2, 0.6), run("0", 1, 0.2, 1.0)], 10, 0.35)
    assert row["share_of_gain"] == pytest.approx(0.75)
    assert row["steps_to_reward"] == pytest.approx(5)
    assert row["mean_gain"] == pytest.approx(0.3)
    assert summary([run("0", 0, 0.2, 0.5, 0.9)], [], 20, 0.35)["mean_gain"] == pytest.approx(0.5)


def test_a_list_of_objectives_keeps_the_commas_of_a_value():
    names = ["default", "vcpo:betas=[0.9,0.999]:weight_decay=0.1", "grpo:betas=[0.9,0.99]", "gepo"]
    assert split_objectives(",".join(names)) == names
