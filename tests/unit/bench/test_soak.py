"""What `bin/bench soak` takes for growth."""

import pytest

from benchmarks.swarms.soak import DISK, series_of, trends
from benchmarks.swarms.soak_run import LIMIT_MB, Sample


@pytest.mark.parametrize(
    "measure, value_at, grows",
    [
        ("memory (MB)", lambda minute: 100 + minute / 3, True),
        ("memory (MB)", lambda minute: 100 + min(minute, 25), False),  # a cache that fills
        ("memory (MB)", lambda minute: 400 + 20 * (minute % 5), False),  # a child that is replaced
        ("open files", lambda minute: 20 + minute // 5, True),  # one for each change of recipe
        (DISK, lambda minute: min(LIMIT_MB, 2 * minute), False),
        (DISK, lambda minute: LIMIT_MB / 40 * minute, True),
    ],
)
def test_only_lasting_growth_fails(measure, value_at, grows):
    samples = [Sample(minute, "node", "daemon", {measure: value_at(minute)}) for minute in range(60)]
    assert [trend.grows for trend in trends(series_of(samples))] == [grows]


def test_a_helper_that_is_seldom_seen_has_no_trend():
    daemon = [Sample(minute, "node", "daemon", {"threads": 8}) for minute in range(60)]
    helper = [Sample(minute, "node", "helper", {"threads": minute}) for minute in range(0, 60, 15)]
    assert [trend.process for trend in trends(series_of(daemon + helper))] == ["daemon"]
