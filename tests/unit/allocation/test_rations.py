"""Slow workers may begin what fresher ones leave missing."""

import math

import msgspec
import pytest

from p2prl.allocation.delays import Delays
from p2prl.allocation.demand import Demand
from p2prl.allocation.quota import Quota, RationCredit
from p2prl.allocation.supply import Cycle
from p2prl.recipe.sections import LearnerSection
from p2prl.records import Lease, Version
from tests import factories

BATCH = 24


def slow_share(fresh, num_slow=40, num_waiting=BATCH + 2, num_steps=1, are_strangers=True):
    """Return the share of a batch that slow workers may begin, while fresh ones send so many groups in each step."""
    delays = Delays()
    demand = Demand(LearnerSection(groups_per_step=BATCH, max_age=256), delays, lambda worker: are_strangers)
    for number in range(num_slow):
        delays.observe(f"slow {number}", 24)
    for _ in range(num_steps):
        for number, count in enumerate(fresh):
            for _ in range(count):
                delays.observe(f"fresh {number}", 0)
        quota = demand.after_step(Quota(8.0, 1.0), [Cycle(num_waiting, 0)], [1], num_slow + len(fresh), BATCH)
    assert quota.ration(delays.tier_of("fresh 0")) == math.inf
    return quota.ration(delays.tier_of("slow 0")) * num_slow / BATCH


@pytest.mark.parametrize("num_slow", [1, 40, 4000])
def test_any_number_of_slow_workers_keeps_the_same_small_share_of_a_surplus(num_slow):
    assert slow_share([12, 12], num_slow) == pytest.approx(1 / 24)


def test_slow_workers_fill_what_fresh_ones_leave():
    assert slow_share([3, 3]) == pytest.approx(0.75, abs=0.05)
    assert slow_share([]) == math.inf


def test_one_flooding_worker_cannot_make_the_others_rest():
    assert slow_share([500]) == pytest.approx(0.5, abs=0.05)


def test_one_fast_friend_lets_slow_workers_rest():
    assert slow_share([500], are_strangers=False) == pytest.approx(1 / 24)


def test_rations_stop_limiting_while_groups_are_scarce():
    assert slow_share([3, 3], num_waiting=6, num_steps=100) > 10


def test_a_worker_that_becomes_fast_moves_up():
    delays = Delays()
    tiers = []
    for delay in [24, *[0] * 10]:
        delays.observe("ann", delay)
        tiers.append(delays.tier_of("ann"))
    assert [*dict.fromkeys(tiers)] == [3, 2, 1, 0]
    assert [tier.num_workers for tier in delays.tiers()] == [1, 0, 0, 0]


def test_a_worker_begins_its_ration_and_cannot_save_up_a_flood():
    quota = Quota(4.0, 1.0, (math.inf, 0.25))
    credit = RationCredit(0.5)
    begun = []
    for step in range(300):
        begun.append(credit.available(quota, 1, step // 3))
        credit.spend(begun[-1])
    assert sum(begun) == 25
    assert credit.available(quota, 1, 10_000) == 5
    assert credit.available(quota, 0, 10_000) is credit.available(quota, 99, 10_000) is None


def test_leases_and_manifests_carry_rations():
    quota = Quota(4.0, 1.0, (math.inf, 2.0, 0.25, 0.00001))
    lease = Lease(
        1, factories.identity(0).peer_id, 0, Version(0, 0, bytes(32)), bytes(32), 0, 0, "", False, *quota.in_lease()
    )
    assert Quota.of(msgspec.structs.replace(lease, rations=quota.rations_in_lease())) == quota
    assert Quota.since(lease, factories.manifest(learner=0, metrics=quota.in_metrics())) == quota
