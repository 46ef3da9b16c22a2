"""A node stops only when all of its bootstraps are in another swarm."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.peers.loop import BootstrapReply, wrong_network

OWN, OTHER, THIRD = (bytes([number]) * 32 for number in range(3))


@pytest.mark.parametrize(
    ("swarms", "stops"),
    [
        ([], False),
        ([OWN], False),
        ([OTHER], True),
        ([None], False),
        ([OTHER, THIRD], True),
        ([OTHER, None], False),  # the right one may be down
        ([OTHER, OWN], False),
    ],
)
def test_a_node_stops_when_every_bootstrap_is_in_another_swarm(swarms: list[bytes | None], stops: bool) -> None:
    answers = [BootstrapReply(f"/a/{number}", swarm, "other") for number, swarm in enumerate(swarms)]
    text = wrong_network(answers, [answer.address for answer in answers], OWN, "mine")
    assert bool(text) == stops
    if stops:
        assert "'other'" in text
        assert "'mine'" in text
        assert OTHER.hex()[:8] in text


def test_addresses_of_earlier_runs_stop_no_node_and_may_prove_the_right_swarm() -> None:
    assert wrong_network([BootstrapReply("/old", OTHER)], [], OWN, "mine") == ""
    answers = [BootstrapReply("/named", OTHER), BootstrapReply("/old", OWN)]
    assert wrong_network(answers, ["/named"], OWN, "mine") == ""
    assert wrong_network(answers[:1], ["/named"], OWN, "mine")


@given(st.lists(st.sampled_from([OWN, OTHER, None]), max_size=6), st.integers(0, 6))
def test_one_silent_bootstrap_or_one_of_our_swarm_is_enough_to_go_on(
    swarms: list[bytes | None], num_named: int
) -> None:
    answers = [BootstrapReply(f"/a/{number}", swarm) for number, swarm in enumerate(swarms)]
    named = [f"/a/{number}" for number in range(num_named)]
    stopped = bool(wrong_network(answers, named, OWN, "mine"))
    answered = [swarms[number] if number < len(swarms) else None for number in range(num_named)]
    assert stopped == (bool(named) and None not in answered and OWN not in swarms)
