"""The warnings about many episodes, and a worker's pauses for a host that loses them."""

import pytest

from p2prl.founder_code import endings
from p2prl.groups.episodes.backoff import MAX_PAUSE_S, Backoff


@pytest.mark.parametrize(
    ("turns", "ended_by", "num_calls", "num_failed", "expected"),
    [
        (2, endings.ANSWER, 4, 2, {}),
        (2, endings.ANSWER, 4, 3, {endings.CALLS_FAIL: "search raised"}),
        (1, endings.ANSWER, 0, 0, {endings.NO_CALLS: "--demonstrations"}),
        (3, endings.ANSWER, 0, 0, {}),  # a conversation
        (5, endings.MAX_TURNS, 16, 0, {endings.AT_LIMIT: "raise environment.max_turns"}),
        (1, endings.MAX_GIVEN_TOKENS, 4, 0, {endings.AT_LIMIT: "dropped"}),
        (1, endings.MAX_NEW_TOKENS, 0, 0, {endings.AT_LIMIT: "raise sampling.max_new_tokens"}),
    ],
)
def test_a_warning_names_its_remedy(turns, ended_by, num_calls, num_failed, expected):
    problems = endings.find_problems(
        endings.summarise([turns] * 4, [ended_by] * 4, num_calls, num_failed), "search raised"
    )
    assert problems.keys() == expected.keys()
    assert all(word in " ".join(problems[code]) for code, word in expected.items())


def test_a_host_is_paused_for_losses_in_a_row_and_not_for_one_fault():
    backoff = Backoff()
    assert not any(backoff.lost("host", opened_at=0.0, now=10.0) for _ in range(8))
    assert all(backoff.lost("host", opened_at=now, now=now) for now in range(20, 40))
    assert backoff.is_paused("host", 39 + MAX_PAUSE_S - 1) and not backoff.is_paused("host", 39 + MAX_PAUSE_S)
    assert not backoff.is_paused("standby", 40.0)
    backoff.finished("host")
    assert not backoff.is_paused("host", 40.0)
