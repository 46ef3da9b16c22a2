"""The automatic rate follows what the trainer measures, and a founder's rate is constant."""

import math

import msgspec
import pytest
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl.recipe import Recipe, presets
from p2prl.recipe.sections import MAX_AUTOMATIC_RATE, LearnerSection
from p2prl.records import Version
from p2prl.step_records import AUTOMATIC_RATE
from p2prl.trainer.automatic_rate import FIRST_RATE, MAX_EXCESS, MAX_FALL, MAX_RISE, NOISE_SHARE, Evidence, next_rate
from p2prl.trainer.collate import collate
from p2prl.trainer.step import apply_gradient, compute_gradient, signal_of
from p2prl.trainer.step_size import BatchFacts, step_size
from tests.successors import successor_of
from tests.unit.trainer.conftest import make_step

AUTOMATIC = LearnerSection(learning_rate="auto", training="lora")
NOTHING = Evidence(signal=0.0, gradient_l1=0.0, mean_length=3.0)


def automatic(objective=presets.HUB_OBJECTIVE, **learner):
    values = plain_recipe("addition")[0].model_dump(by_alias=True) | {"objective": objective}
    values["learner"] |= {"learning_rate": "auto", "steady": True} | learner
    return Recipe.model_validate(values)


def suggesting(rate):
    return Evidence(signal=rate / NOISE_SHARE, gradient_l1=0.25, mean_length=4.0)


def settled(learner, start, suggested):
    for step in range(200):
        start = next_rate(learner, start, suggesting(suggested), step).stated
    return start


def with_rewards(step, reward_of):
    def changed(group):
        return tuple(replace(each, reward=reward_of(each.reward)) for each in group.trajectories)

    return replace(step, groups=tuple(replace(group, trajectories=changed(group)) for group in step.groups))


def metrics_of(policy, step, recipe, stated=0.0):
    """The step has a rate of 0, so that the next one finds the same weights."""
    gradient = compute_gradient(policy, collate(step, 16), recipe)
    return apply_gradient(policy, gradient, recipe, 1.0, stated, rate_share=0.0).metrics


@pytest.mark.parametrize("start", [0.0, 1e-7, 1e-3])
@pytest.mark.parametrize("suggested", [1e-6, 8e-4])
def test_the_rate_settles_at_what_the_batches_suggest(start, suggested):
    assert settled(AUTOMATIC, start, suggested) == pytest.approx(suggested, rel=1e-3)


def test_a_stored_recipes_rate_is_the_ceiling():
    stored = LearnerSection(learning_rate=5e-5, max_step_kl=10)
    assert (settled(stored, 0.0, 1.0), settled(AUTOMATIC, 0.0, 1.0)) == (5e-5, MAX_AUTOMATIC_RATE)
    assert settled(stored, 0.0, 1e-5) == pytest.approx(1e-5)


@pytest.mark.parametrize("num_steps", [0, 1, 500])
def test_one_batch_moves_the_rate_by_a_bounded_factor(num_steps):
    low, high = (next_rate(AUTOMATIC, 1e-4, suggesting(rate), num_steps) for rate in (1e-30, 1e30))
    assert (low.stated, high.stated) == pytest.approx((1e-4 / MAX_FALL, 1e-4 * MAX_RISE))
    assert next_rate(AUTOMATIC, 0.0, suggesting(1e30), num_steps).applied == FIRST_RATE
    assert next_rate(AUTOMATIC, 0.0, suggesting(1e-30), num_steps).stated == AUTOMATIC.cautious_rate


@pytest.mark.parametrize("stated", [math.nan, math.inf, -1.0, 1e9])
def test_a_false_rate_of_another_leader_or_task_is_never_applied(stated):
    assert 0 < next_rate(AUTOMATIC, stated, suggesting(1e-5), 50).applied <= MAX_EXCESS * 1e-5 * 1.001


@pytest.mark.parametrize("evidence", [NOTHING, NOTHING._replace(gradient_l1=5.0), Evidence(1.0, math.inf, 3.0)])
def test_a_batch_without_a_signal_leaves_the_rate_alone(evidence):
    assert next_rate(AUTOMATIC, 1e-4, evidence, 50) == (1e-4, 1e-4)
    assert next_rate(AUTOMATIC, 0.0, evidence, 0) == (0.0, AUTOMATIC.cautious_rate)


def test_the_trainer_follows_the_formula(policy):
    recipe = automatic(learning_rate=0.5, max_step_kl=10)
    step = make_step(policy, 8, 0)
    gradient = compute_gradient(policy, collate(step, 16), recipe)
    l1_norm = sum(value.abs().sum().item() for value in gradient.gradient)
    rewards = [[each.reward for each in group.trajectories] for group in step.groups]
    assert any(0 < sum(each) < 8 for each in rewards) and 0 < gradient.signal < gradient.num_tokens * 3
    suggested = NOISE_SHARE * gradient.signal / l1_norm / (gradient.num_tokens / 64)
    metrics = apply_gradient(policy, gradient, recipe, 1.0, stated_rate=1.5 * suggested, rate_share=0.5).metrics
    assert metrics[AUTOMATIC_RATE] == pytest.approx(suggested, rel=1e-4)
    assert metrics["lr"] == pytest.approx(0.5 * suggested * metrics["lr_multiplier"], rel=1e-4)


def test_the_rate_depends_neither_on_the_scale_of_the_loss_nor_on_that_of_the_rewards(policy, monkeypatch):
    monkeypatch.setattr("p2prl.trainer.automatic_rate.FIRST_RATE", 1.0)
    step = make_step(policy, 8, 0)
    plain = {"name": "dr_grpo", "step_size": "none"}
    rates = [
        metrics_of(policy, each, automatic(objective, learning_rate=0.5, max_step_kl=10))[AUTOMATIC_RATE]
        for each, objective in (
            (step, plain),
            (with_rewards(step, lambda reward: 0.5 + reward / 100), plain),
            (step, plain | {"options": {"max_length": 4096}}),
        )
    ]
    assert rates == pytest.approx([rates[0]] * 3, rel=1e-2)


@pytest.mark.parametrize("name", ["gepo_vcpo", "gepo_token", "vcpo", "grpo", "gspo", "decoupled_ppo", "m2po"])
def test_every_objective_has_a_signal_only_where_rewards_differ(policy, name):
    recipe = automatic({"name": name, "prox": "recompute", "kl_base": 0.1})
    step = make_step(policy, 8, 0)
    assert 0 < signal_of(collate(step, 16).batch, recipe) < math.inf
    assert signal_of(collate(with_rewards(step, lambda _: 1.0), 16).batch, recipe) == 0


@pytest.mark.parametrize(
    ("name", "options", "factor"),
    [("gepo_explore", {}, 2.5), ("gepo_explore", {"explore": 0}, 1.0), ("gepo_token", {}, 1.0)],
)
def test_the_signal_of_a_step_that_explores_grows_with_its_mean_reward(policy, name, options, factor):
    recipe = automatic({"name": name, "options": options})
    step = make_step(policy, 8, 0)
    held_back, exploring = (
        signal_of(collate(msgspec.structs.replace(step, mean_reward=mean), 16).batch, recipe) for mean in (0.0, 0.75)
    )
    assert exploring == pytest.approx(factor * held_back) and held_back > 0


@pytest.mark.parametrize(("explore", "gets_a_pass"), [(2.0, True), (0, False)])
def test_failed_groups_get_a_pass_only_while_exploring_is_on(policy, explore, gets_a_pass):
    failed = replace(with_rewards(make_step(policy, 4, 0), lambda _: 0.0), mean_reward=0.5)
    recipe = automatic({"name": "gepo_explore", "options": {"explore": explore}})
    assert compute_gradient(policy, collate(failed, 16), recipe).is_idle != gets_a_pass


def test_steps_that_only_explore_or_have_no_gradient_keep_the_rate(policy):
    failed = with_rewards(make_step(policy, 4, 0), lambda _: 0.0)
    explored, empty = (metrics_of(policy, replace(failed, mean_reward=mean), automatic(), 7e-5) for mean in (0.5, 0.0))
    assert explored["grad_norm"] > 0 == empty["grad_norm"]
    assert explored[AUTOMATIC_RATE] == empty[AUTOMATIC_RATE] == 7e-5


@pytest.mark.parametrize("num_groups", [2, 16])
def test_a_founders_rate_is_constant(policy, num_groups):
    recipe = automatic(learning_rate=3e-5, groups_per_step=4, batch_growth=4)
    gradient = compute_gradient(policy, collate(make_step(policy, num_groups, 0), 16), recipe)
    metrics = apply_gradient(policy, gradient, recipe, 1.0, stated_rate=1e-3).metrics
    assert metrics["lr"] == pytest.approx(3e-5 * metrics["lr_multiplier"]) and AUTOMATIC_RATE not in metrics


@pytest.mark.parametrize("start", [0, 200])
def test_the_new_optimiser_after_a_warm_start_is_warmed_up_anywhere_in_a_run(start):
    version = Version(1, start, bytes(32)) if start else None
    recipe = successor_of(automatic(warmup_steps=4), version, warm_start={"hash": "0" * 64})
    facts = BatchFacts(unsolved=1.0, rho=1.0, on_policy_ess=1.0)
    assert [step_size(recipe, 1.0, facts, start + step).schedule for step in (1, 2, 3, 4)] == [0.5, 0.75, 1.0, 1.0]
