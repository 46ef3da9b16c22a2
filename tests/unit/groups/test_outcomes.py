"""A worker's quota grows with its distance from the leader, and not with an outage."""

import pytest

from p2prl.groups.outcomes import Outcomes


def stretch_after(flights_s):
    """Each flight is that of a round of 32 groups. The leader's queue takes 4 s."""
    outcomes = Outcomes(now=0.0)
    now = 0.0
    for flight_s in flights_s:
        now += flight_s
        outcomes.saw_version(4.0)
        for _ in range(32):
            outcomes.trained(now, flight_s)
    return outcomes.stretch(sampling_s=0.0)


def test_a_delay_that_recurs_raises_the_quota_by_its_factor():
    assert stretch_after([20, 20]) == stretch_after([4, 4, 20, 20]) == 5


@pytest.mark.parametrize(("flights_s", "most"), [([100], 1), ([4, 4, 100], 2), ([4, 100, 4], 1)])
def test_one_outage_brings_no_flood(flights_s, most):
    assert stretch_after(flights_s) <= most
