"""A standby that joins an old swarm knows the newest versions long before it has their weights."""

from collections import Counter
from collections.abc import Sequence

import pytest

from tests.sim.life import Place
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import Join, Learning, Pace, Scenario
from tests.sim.swarm import run


@pytest.mark.slow
def test_it_refuses_no_group_for_being_ahead_of_its_own_head() -> None:
    refused, behind = Counter[str](), list[int]()

    def watch(now: float, places: Sequence[Place]) -> None:
        if places[0].life and (late := places[1].life) and late.stores.leadership.stands_by():
            behind.append(places[0].life.stores.versions.head.step - late.stores.versions.head.step)
            refused.update(Counter(late.stores.groups.refused_here) - refused)

    learning = Learning(groups_per_step=2, longest_wait_s=0.5, max_age=6, max_in_flight=8)
    scenario = Scenario(2, 35.0, 1, Conditions(), (Join(20.0, 1),), Pace(delta_bytes=50_000), learning, down=100_000)
    run(scenario, watch)
    assert max(behind) > learning.max_age > behind[-1]
    assert refused == {}
