"""Which peers are members of the leader's committee."""

import pytest

from p2prl.learner.committee.leader import IDLE_S, REVIEW_S, CommitteeMembers


def test_seats_go_to_the_ablest_peers_that_deliver() -> None:
    seats = CommitteeMembers(2)

    def members(ranked: str, now: float) -> str:
        seats.fill(ranked, seats.members, now)
        return "".join(seats.members)

    assert [members("bcd", 0.0), members("abcd", 1.0), members("abcd", REVIEW_S)] == ["bc", "bc", "ab"]
    seats.after_step("b", IDLE_S)
    assert members("abcd", 2 * REVIEW_S) == "bc"
    assert members("acd", 2 * REVIEW_S) == "cd"


@pytest.mark.parametrize(("delivered", "seated"), [("ab", "ab"), ("b", "bc")])
def test_a_demoted_member_keeps_its_seat_if_it_delivers_again(delivered, seated):
    seats = CommitteeMembers(2)
    seats.fill("abc", (), 0.0)
    for _ in range(3):
        seats.after_step("ab", 10.0)
    seats.demote("a")
    seats.after_step(delivered, 10.0)
    seats.fill("abc", seats.members, REVIEW_S)
    assert seats.members == tuple(seated)
