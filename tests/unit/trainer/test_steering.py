"""The brake lowers a rate that moves the policy too far, by the trainer's own measurements."""

import math

import numpy
import pytest
import torch
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl.recipe import Recipe
from p2prl.recipe.sections import NO_BRAKE
from p2prl.records import Version
from p2prl.trainer import divergence, protocol
from p2prl.trainer.collate import collate
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.steering import MIN_SHARE, SAMPLE_EVERY, WINDOW, Movement, allowed_rate, choose_rate, is_measured
from p2prl.trainer.step import apply_gradient, compute_gradient
from p2prl.trainer.step_size import BatchFacts, step_size
from tests.snapshots import train_request
from tests.successors import successor_of
from tests.unit.trainer.conftest import make_step
from tests.unit.trainer.test_snapshots import trainer_of

RATE = 2e-4
LIMIT = 1e-4


def braked(**learner):
    values = plain_recipe("addition")[0].model_dump(by_alias=True)
    values["learner"] |= {"learning_rate": RATE, "max_step_kl": LIMIT, "groups_per_step": 4} | learner
    return Recipe.model_validate(values)


def settled_rate(start, safe_rate, factor=1.0):
    """A step at `safe_rate` has the limit's divergence, and all steps are shortened by `factor`."""
    recipe = braked()
    rate = start
    for _ in range(30):
        summed = WINDOW * factor * rate
        rate = choose_rate(recipe, rate, Movement(LIMIT * (summed / safe_rate) ** 2, summed)).rate
    return rate


@pytest.mark.parametrize("factor", [1.0, 0.3])
@pytest.mark.parametrize("start", [RATE, RATE / 100])
def test_the_rate_settles_at_the_limit_and_undoes_no_other_factor(start, factor):
    assert settled_rate(start, RATE / 10, factor) == pytest.approx(RATE / 10, rel=1e-3)


def test_the_rate_never_exceeds_the_recipes_and_stays_on_a_solved_task():
    assert settled_rate(RATE / 10, math.inf) == RATE
    assert settled_rate(RATE / 10, math.inf, factor=0.1) == RATE / 10


def test_short_steps_that_still_exceed_the_limit_are_braked():
    assert 0.1 * settled_rate(RATE, RATE / 50, factor=0.1) <= RATE / 50


@pytest.mark.parametrize(("stated", "rate"), [(math.nan, RATE), (-1.0, RATE), (1e9, RATE), (1e-30, MIN_SHARE * RATE)])
def test_a_rate_that_another_leader_states_stays_within_the_recipe(stated, rate):
    assert allowed_rate(braked(), stated) == rate
    assert allowed_rate(braked(max_step_kl=0.0), stated) == RATE


def with_false_logprobs(step):
    def forged(trajectory):
        logprobs = numpy.full(len(trajectory.completion.token_ids), -9.0, "<f4").tobytes()
        return replace(trajectory, completion=replace(trajectory.completion, logprobs=logprobs))

    groups = tuple(replace(group, trajectories=tuple(map(forged, group.trajectories))) for group in step.groups)
    return replace(step, groups=groups, ages=((7,),) * len(groups))


@pytest.mark.parametrize("claimed", [lambda step: step, with_false_logprobs], ids=["honest", "stale and false"])
def test_the_divergence_is_that_of_plain_torch_on_an_earlier_batch_whatever_workers_claim(policy, claimed):
    recipe = braked()
    earlier = make_step(policy, 4, 0)
    rows = collate(make_step(policy, 4, 1), 16)
    group = earlier.groups[0]

    @torch.no_grad()
    def logprobs():
        texts = [torch.tensor([group.prompt_ids + each.completion.token_ids]) for each in group.trajectories]
        return torch.cat([policy.module(ids).logits[0, len(group.prompt_ids) - 1 : -1] for ids in texts]).log_softmax(1)

    window, _ = divergence.advance(divergence.Window(), policy, collate(claimed(earlier), 16), recipe)
    before = logprobs()
    for _ in range(WINDOW):
        window, movement = divergence.advance(window, policy, rows, recipe)
        assert movement is None
        apply_gradient(policy, compute_gradient(policy, rows, recipe), recipe, 1.0)
        window = window.with_step(RATE)
    after = logprobs()
    wanted = ((before.exp() - after.exp()) * (before - after)).sum(1).mean().item() / 2
    assert divergence.advance(window, policy, rows, recipe)[1] == pytest.approx((wanted, WINDOW * RATE), rel=0.01)


@pytest.mark.parametrize(
    ("num_groups", "entropy", "learner", "factor"),
    [
        (4, 5000.0, {}, 1.0),
        (1, 5000.0, {}, 0.5),
        (8, 5000.0, {"batch_growth": 4}, math.sqrt(2)),
        (64, 1e6, {"batch_growth": 16}, 1.5),
        (16, 64.0, {"batch_growth": 4}, 0.25),
        (16, 5000.0, {"batch_growth": 4, "max_step_kl": 0.0}, 1.0),
        (16, 5000.0, {"fill_step": True}, 1.0),
        (4, 64.0, {}, 0.25),
        (1, 64.0, {}, 0.25),
        (2, 32.0, {"groups_per_step": 2}, 0.25),
        (64, 128.0, {"groups_per_step": 64}, 0.125),
        (4, -1.0, {}, 1e-6 / RATE),
        (4, math.nan, {"training": "lora"}, 1e-5 / RATE),
        (4, 32.0, {"learning_rate": 1e-6}, 1.0),
        (1, 32.0, {"learning_rate": 1e-7}, 0.5),
    ],
)
def test_the_rate_follows_the_root_of_a_batch_as_far_as_its_entropy_allows(num_groups, entropy, learner, factor):
    facts = BatchFacts(num_groups, entropy, unsolved=1.0, rho=1.0, on_policy_ess=1.0)
    assert step_size(braked(**learner), 1.0, facts, step=100).rate == pytest.approx(factor)


@pytest.mark.parametrize("start", [0, 200])
def test_the_new_optimiser_after_a_warm_start_is_warmed_up_anywhere_in_a_run(start):
    version = Version(1, start, bytes(32)) if start else None
    recipe = successor_of(braked(warmup_steps=4), version, warm_start={"hash": "0" * 64})
    facts = BatchFacts(4, 1e6, unsolved=1.0, rho=1.0, on_policy_ess=1.0)
    assert [step_size(recipe, 1.0, facts, start + step).schedule for step in (1, 2, 3, 4)] == [0.5, 0.75, 1.0, 1.0]


@pytest.mark.parametrize("limit", [LIMIT, 0.0], ids=["chosen rate", "founder's rate"])
def test_a_chosen_rate_follows_the_trainers_entropy(policy, limit):
    recipe = braked(max_step_kl=limit)
    gradient = compute_gradient(policy, collate(make_step(policy, 4, 0), 16), recipe)
    metrics = apply_gradient(policy, gradient, recipe, 1.0).metrics
    factor = math.sqrt(metrics["tokens"] * metrics["entropy"] / 1024) if limit else 1.0
    assert metrics["lr"] == pytest.approx(RATE * factor * metrics["lr_multiplier"] * metrics["unsolved_multiplier"])
    assert metrics.get("entropy_multiplier", 1.0) == pytest.approx(factor)


@pytest.mark.slow
@pytest.mark.parametrize(("training", "rate"), [("full", 3e-4), ("lora", 3e-3)])
def test_a_trainer_brakes_and_the_next_leader_goes_on_from_its_rate(tmp_path, training, rate):
    recipe = braked(training=training, learning_rate=rate)

    def train(name, parent, num_steps):
        policy = Policy.load(recipe, tmp_path / "models")
        trainer = trainer_of(recipe, policy, tmp_path / name)
        if parent:
            trainer.handle(protocol.Follow(0, parent.path, parent.version))
        for seed in range(num_steps):
            step = replace(make_step(policy, 4, seed), steered_rate=parent.metrics["steered_lr"] if parent else 0.0)
            parent = trainer.handle(train_request(seed, step, tmp_path)).report
            yield parent

    *_, last = reports = list(train("first", None, 2 + 3 * WINDOW))
    measured = [report.metrics["step_kl"] for report in reports if "step_kl" in report.metrics]
    assert measured[0] > 4 * measured[-1] > 0
    assert last.metrics["lr"] <= last.metrics["steered_lr"] < rate / 2
    assert next(train("second", last, 1)).metrics["steered_lr"] == last.metrics["steered_lr"]


@pytest.mark.slow
def test_without_a_brake_the_divergence_is_measured_early_and_then_seldom(tmp_path):
    recipe = braked(max_step_kl=NO_BRAKE)
    policy = Policy.load(recipe, tmp_path / "models")
    trainer = trainer_of(recipe, policy, tmp_path)
    rows = [
        trainer.handle(train_request(seed, make_step(policy, 4, seed), tmp_path)).report.metrics for seed in range(14)
    ]
    assert [step for step, row in enumerate(rows) if row.get("step_kl", 0) > 0] == [WINDOW + 1]
    assert {row["steered_lr"] for row in rows} == {RATE}
    assert is_measured(recipe, SAMPLE_EVERY) and not is_measured(braked(max_step_kl=0.0), 0)


@pytest.mark.slow
def test_the_brake_works_although_every_fifth_step_has_a_new_leader_without_an_optimiser(tmp_path):
    recipe = braked(learning_rate=1e-3)
    report = None
    rates = []
    for turn in range(3):
        policy = Policy.load(recipe, tmp_path / "models")
        trainer = trainer_of(recipe, policy, tmp_path / str(turn))
        if report:
            trainer.handle(protocol.Follow(0, report.path, report.version))
        for _ in range(5):
            step = replace(make_step(policy, 4, len(rates)), steered_rate=rates[-1] if rates else 0.0)
            report = trainer.handle(train_request(0, step, tmp_path)).report
            rates.append(report.metrics["steered_lr"])
    assert rates[4] > rates[9] > rates[14]
