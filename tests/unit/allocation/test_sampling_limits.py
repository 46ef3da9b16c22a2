"""The tightest limit decides how many groups a worker begins, and is named."""

import pytest

from p2prl.allocation.sampling_limits import Limit, groups_to_begin

BUSY = {"num_sampling": 2, "num_in_flight": 5, "engine_batch": 8}
LOOSE = {"awaits_rank": False, "window": None, "quota": 99, "ration": None}


@pytest.mark.parametrize(
    ("changes", "grant"),
    [
        ({}, (8, Limit.ENGINE)),
        ({"awaits_rank": True}, (0, Limit.RANK)),
        ({"awaits_rank": True, "num_sampling": 0}, (1, Limit.RANK)),
        ({"window": 6}, (4, Limit.WINDOW)),
        ({"window": 6, "quota": 8}, (3, Limit.QUOTA)),
        ({"quota": 1}, (0, Limit.QUOTA)),
        ({"quota": 8, "ration": 0}, (0, Limit.RATION)),
        ({"quota": 5, "ration": 0}, (0, Limit.QUOTA)),
    ],
)
def test_the_tightest_limit_binds(changes, grant):
    assert groups_to_begin(**BUSY | LOOSE | changes) == grant
