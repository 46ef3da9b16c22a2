import random

from p2prl.peers.neighbours import NUM_NEIGHBOURS, PING_EVERY, num_wanted, to_call

PEERS = frozenset(f"peer {number}" for number in range(1000))


def test_a_node_calls_each_of_a_few_neighbours_and_replaces_those_that_are_gone() -> None:
    met, live, source = dict[str, bool](), set[str](), random.Random(1)

    def rounds(num: int) -> list[str]:
        called = [peer for number in range(num) for peer in to_call(met, live, PEERS, number, source)]
        return called

    while len(live) < NUM_NEIGHBOURS:
        for peer in to_call(met, live, PEERS, 0, source):
            met[peer] = True
            live.add(peer)
    calls = rounds(2 * NUM_NEIGHBOURS * PING_EVERY)
    assert len(calls) == 2 * NUM_NEIGHBOURS and len({*calls}) == NUM_NEIGHBOURS
    live.remove(calls[0])
    del met[calls[0]]
    assert 0 < len(to_call(met, live, PEERS, 0, source)) <= 3


def test_a_learner_is_called_only_where_others_are_few() -> None:
    met, source = {"learner": True}, random.Random(1)
    assert "learner" not in to_call(met, {"learner"}, PEERS | {"learner"}, 0, source, {"learner"})
    assert to_call(met, {"learner"}, frozenset({"learner"}), 0, source, {"learner"}) == ("learner",)
    met |= dict.fromkeys(sorted(PEERS)[:NUM_NEIGHBOURS], True)
    assert "learner" not in {
        peer for number in range(20) for peer in to_call(met, {*met}, PEERS, number, source, {"learner"})
    }


def test_learners_that_were_lost_are_called_again_where_others_are_few_or_gone() -> None:
    source = random.Random(1)
    learners = {"first", "second"}
    assert {*to_call({}, set(), learners, 0, source, learners)} == learners
    assert to_call({"first"}, {"first"}, learners, 0, source, learners) == ("second",)
    gone = {*sorted(PEERS)[: 2 * NUM_NEIGHBOURS]}
    called = {peer for number in range(30) for peer in to_call({}, set(), gone | learners, number, source, learners)}
    assert learners <= called


def test_a_resting_node_keeps_fewer_neighbours_and_calls_each_as_often():
    met = dict.fromkeys(sorted(PEERS)[:NUM_NEIGHBOURS], True)
    rounds = range(NUM_NEIGHBOURS * PING_EVERY)
    num_kept = num_wanted(is_resting=True)
    calls = [
        peer
        for number in rounds
        for peer in to_call(met, {*met}, PEERS, number, random.Random(1), num_neighbours=num_kept)
    ]
    assert calls == [*met][:num_kept] and num_kept < num_wanted(is_resting=False)
