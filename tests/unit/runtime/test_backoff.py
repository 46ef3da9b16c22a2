"""A backoff doubles up to its limit."""

from p2prl.runtime.backoff import backoff_s


def test_the_pause_begins_with_the_first_failure_and_doubles_up_to_the_limit():
    assert [backoff_s(num_failures, 0.5, 3.0) for num_failures in range(-1, 6)] == [0, 0, 0.5, 1, 2, 3, 3]


def test_a_long_outage_does_not_overflow():
    assert backoff_s(100_000, 0.5, 3600.0) == 3600.0
