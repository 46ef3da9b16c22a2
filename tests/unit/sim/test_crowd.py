"""Honest strangers join a public swarm at once, with the cards and the recipe of `bin/bench crowd`."""

from collections import Counter

import pytest

from benchmarks.swarms import crowd
from p2prl.node.status.peer_rows import peer_rows

pytestmark = pytest.mark.slow
ALONE = 172  # The founder alone trains on so many groups in ten minutes.


@pytest.mark.parametrize("num_volunteers", [10, pytest.param(40, marks=pytest.mark.long)])
def test_a_crowd_helps_within_minutes_and_both_sides_see_the_probation(num_volunteers):
    def look(swarm, span):
        assert not span.founder_warnings and span.staleness <= 4
        if span.minute > 10:
            return
        founder, *volunteers = swarm.lives.values()
        assert "would not help yet" in founder.status().training.advice
        own_views = {life.context.me: life.status().given.checked for life in volunteers}
        assert (0, 10) in own_views.values()
        waiting = {row.peer_id for row in peer_rows(founder.stores) if row.checked == (0, 10)}
        generated = Counter(swarm.places[each.node].peer for each in swarm.recorder.made.values())
        assert waiting and all(
            own_views[peer] == (0, 10) and generated[peer] <= 1 for peer in waiting & own_views.keys()
        )

    first, second = crowd.simulate(num_volunteers, 20, 0, look)
    assert first.proven >= 1 and second.proven >= 4 and second.teaching > 1.3 * ALONE
