"""The size of pools follows the supply, within what scoring and staleness allow."""

import pytest

from p2prl.allocation import bottleneck
from p2prl.allocation.controller import Controller
from p2prl.allocation.delays import Delays
from p2prl.allocation.supply import Queue
from p2prl.allocation.window import SamplingWindow
from p2prl.learner.load import NEARLY
from tests.unit.groups.test_pools import with_surplus

RECIPE = with_surplus(groups_per_step=2, max_in_flight=8)  # a plain batch has 16 completions, and pools up to 64


def sizes_of(num_steps, completions_per_s, delay=lambda size: 1, scoring_s=0.0, size=8):
    """Run steps of 1 s, which wait for two groups where workers are too slow. `scoring_s` is for one completion."""
    controller = Controller(RECIPE, "me", Delays())
    now = 0.0
    sizes = []
    for _ in range(num_steps):
        cycle_s = max(1.0, 2 * size / completions_per_s)
        num_completions = round(min(cycle_s * completions_per_s, 2 * size * controller.screening(size)))
        controller.supply.observe(Queue({}, 0, False), now)
        controller.supply.observe(Queue({b"all": (num_completions, delay(size))}, 2, True), now + cycle_s - 1)
        now += cycle_s
        controller.supply.end_cycle(scoring_s * num_completions, now)
        size = controller.choose_pool_size(size)
        sizes.append(size)
    return sizes, controller


@pytest.mark.parametrize(("supply", "size"), [(0.5, 8), (1.5, 8), (4, 24), (8, 48), (1000, 64)])
def test_pools_settle_where_the_learner_does_not_wait(supply, size):
    sizes, controller = sizes_of(20, 16 * supply)
    assert set(sizes[8:]) == {size}
    assert all(later <= 2 * earlier for earlier, later in zip([8, *sizes], sizes, strict=False))
    assert controller.supply.is_enough(1e9) == (supply > 1)
    assert controller.pools.can_use_more == (supply < 1000)


def test_pools_shrink_at_once_when_workers_have_left():
    assert sizes_of(2, 16, size=64)[0] == [8, 8]


def test_scoring_takes_at_most_a_third_of_the_leaders_cores():
    sizes, controller = sizes_of(30, 16_000, scoring_s=0.01)
    assert 2 * sizes[-1] * controller.screening(sizes[-1]) == pytest.approx(33, abs=1)
    assert controller.supply.batches >= NEARLY * controller.supply.affordable


def test_pools_do_not_make_slow_workers_much_staler_but_a_long_way_costs_no_selection():
    slow, _ = sizes_of(60, 16_000, delay=lambda size: size)
    assert max(slow[30:]) <= 16
    distant, _ = sizes_of(20, 16_000, delay=lambda size: 8)
    assert distant[-1] == 64


@pytest.mark.parametrize(("on_gpu", "least"), [(False, [2, 1, 1]), (True, [8, 4, 1])])
def test_a_worker_samples_more_groups_at_once_only_while_they_are_quick(on_gpu, least):
    window = SamplingWindow(RECIPE)
    assert [window.max_groups(size, on_gpu=on_gpu) for size in (8, 16, 64)] == least
    for _ in range(30):
        window.finished(num_versions=0)
    assert window.max_groups(64, on_gpu=on_gpu) == 8
    for _ in range(30):
        window.finished(num_versions=2)
    assert [window.max_groups(size, on_gpu=on_gpu) for size in (8, 16, 64)] == least


@pytest.mark.parametrize(("num_groups", "least"), [(16, [16, 8, 4]), (2, [2, 2, 2])])
def test_a_cpu_samples_its_share_of_a_shared_step_unless_that_is_too_small_to_be_efficient(num_groups, least):
    recipe = with_surplus(groups_per_step=num_groups, max_in_flight=16, committee=16)
    window = SamplingWindow(recipe.model_copy(update={"revision": 2}))
    assert [window.max_groups(8, num_nodes, on_gpu=False) for num_nodes in (1, 2, 16)] == least


def test_generation_is_the_limit_of_a_leader_that_stays_alone_for_lack_of_groups():
    signs = bottleneck.Signs(**dict.fromkeys(bottleneck.Signs._fields, False) | {"may_share": True})
    assert bottleneck.find(signs) == bottleneck.UNSHARED
    assert bottleneck.find(signs._replace(is_starved=True)) == bottleneck.GENERATION
    assert bottleneck.find(signs._replace(is_starved=True, is_shared=True)) == bottleneck.SHARED


@pytest.mark.parametrize("sign", ["idle_share", "own_share", "are_pools_late", "can_select_more"])
def test_training_is_the_limit_while_several_batches_wait(sign):
    calm = dict.fromkeys(bottleneck.Signs._fields, False)
    signs = bottleneck.Signs(**calm | {"uses_surplus": True, sign: True})
    assert bottleneck.find(signs._replace(ready=1.0)) == bottleneck.find(signs) != bottleneck.TRAINING
    assert bottleneck.find(signs._replace(ready=3.0)) == bottleneck.TRAINING
    assert bottleneck.find(signs._replace(ready=3.0, uses_surplus=False)) == bottleneck.NO_SELECTION


@pytest.mark.parametrize("code", [-1.0, 99.0, float("nan"), float("inf")])
def test_an_unknown_bottleneck_is_not_shown(code):
    assert bottleneck.stated_in({bottleneck.METRIC: code}) == bottleneck.stated_in({}) == ("", "")
