"""The supply of rollouts decides how much is screened, and what limits a run."""

import pytest

from benchmarks.recipes import plain_recipe
from p2prl.allocation import bottleneck
from p2prl.allocation.controller import Controller
from p2prl.allocation.delays import Delays
from p2prl.allocation.supply import Queue
from p2prl.allocation.window import SamplingWindow
from p2prl.learner.load import NEARLY
from p2prl.recipe import Recipe


def with_surplus(surplus=32, sampling=None, **learner) -> Recipe:
    values = plain_recipe("addition")[0].model_dump(by_alias=True, exclude_unset=True)
    values["learner"] |= {"surplus": surplus} | learner
    values["sampling"] |= {"group_size": 8} | (sampling or {})
    return Recipe.model_validate(values)


RECIPE = with_surplus(4, groups_per_step=2, max_in_flight=8)  # a batch has 16 completions


def controller_after_steps(completions_per_s, scoring_s=0.0):
    """Run steps of 1 s, which wait for two groups where workers are too slow. `scoring_s` is for one completion."""
    controller = Controller(RECIPE, "me", Delays())
    now = 0.0
    for _ in range(20):
        cycle_s = max(1.0, 16 / completions_per_s)
        num_completions = round(min(cycle_s * completions_per_s, 16 * controller.max_surplus))
        controller.supply.observe(Queue({}, 0, False), now)
        controller.supply.observe(Queue({b"all": num_completions}, 2, True), now + cycle_s - 1)
        now += cycle_s
        controller.supply.end_cycle(scoring_s * num_completions, now)
    return controller


@pytest.mark.parametrize("capacity", [0.5, 1.5, 4, 1000])
def test_workers_supply_what_they_can_up_to_four_batches_a_step(capacity):
    supply = controller_after_steps(16 * capacity).supply
    assert supply.batches_per_step == pytest.approx(min(capacity, 4))
    assert supply.is_enough(1e9) == (capacity > 1)


def test_scoring_takes_at_most_a_third_of_the_leaders_cores():
    controller = controller_after_steps(16_000, scoring_s=0.01)
    assert 16 * controller.max_surplus == pytest.approx(33, abs=1)
    assert controller.supply.batches_per_step >= NEARLY * controller.supply.affordable


@pytest.mark.parametrize(("on_gpu", "least", "most"), [(False, [2, 1, 1], 8), (True, [None] * 3, None)])
def test_a_cpu_samples_more_groups_at_once_only_while_they_are_quick(on_gpu, least, most):
    window = SamplingWindow(RECIPE)
    assert [window.max_groups(size, on_gpu=on_gpu) for size in (8, 16, 64)] == least
    for _ in range(30):
        window.finished(num_versions=0)
    assert window.max_groups(8, on_gpu=on_gpu) == most
    for _ in range(30):
        window.finished(num_versions=2)
    assert [window.max_groups(size, on_gpu=on_gpu) for size in (8, 16, 64)] == least


@pytest.mark.parametrize(("num_groups", "least"), [(16, [16, 8, 4]), (2, [2, 2, 2])])
def test_a_cpu_samples_its_share_of_a_shared_step_unless_that_is_too_small_to_be_efficient(num_groups, least):
    recipe = with_surplus(groups_per_step=num_groups, max_in_flight=16, committee=16)
    window = SamplingWindow(recipe)
    assert [window.max_groups(8, num_nodes, on_gpu=False) for num_nodes in (1, 2, 16)] == least


def test_generation_is_the_limit_of_a_leader_that_stays_alone_for_lack_of_groups():
    signals = bottleneck.LoadSignals(**dict.fromkeys(bottleneck.LoadSignals._fields, False) | {"may_share": True})
    assert bottleneck.find(signals) == bottleneck.UNSHARED
    assert bottleneck.find(signals._replace(is_starved=True)) == bottleneck.GENERATION
    assert bottleneck.find(signals._replace(is_starved=True, is_shared=True)) == bottleneck.SHARED


@pytest.mark.parametrize("sign", ["idle_share", "own_share", "can_select_more"])
def test_training_is_the_limit_while_several_batches_wait(sign):
    calm = dict.fromkeys(bottleneck.LoadSignals._fields, False)
    signals = bottleneck.LoadSignals(**calm | {"uses_surplus": True, sign: True})
    assert bottleneck.find(signals._replace(ready=1.0)) == bottleneck.find(signals) != bottleneck.TRAINING
    assert bottleneck.needs_workers({bottleneck.METRIC: bottleneck.find(signals._replace(may_share=True))})
    assert bottleneck.find(signals._replace(ready=3.0)) == bottleneck.TRAINING
    assert bottleneck.find(signals._replace(ready=3.0, uses_surplus=False)) == bottleneck.NO_SELECTION


@pytest.mark.parametrize("code", [-1.0, 99.0, float("nan"), float("inf")])
def test_an_unknown_bottleneck_is_not_shown(code):
    assert bottleneck.stated_in({bottleneck.METRIC: code}) == bottleneck.stated_in({}) == ("", "")
