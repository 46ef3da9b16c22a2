"""The count of each worker's trained groups survives pruning, other branches and restarts."""

from types import SimpleNamespace

import msgspec

from p2prl.node import contributors
from p2prl.node.contributors import UNSETTLED_STEPS, Tally

ANN = b"ann"
BOB = b"bob"


def chain(first, last, *workers):
    """Return the manifests of these steps, the newest first."""
    return [
        SimpleNamespace(version=SimpleNamespace(step=step), metrics={}, workers=workers)
        for step in range(last, first - 1, -1)
    ]


def test_each_step_counts_once_although_only_the_last_manifests_are_kept():
    tally = Tally()
    for head in range(1, 1001):
        tally = tally.after(head, chain(max(1, head - 50), head, ANN, ANN, BOB))
        tally = msgspec.msgpack.decode(msgspec.msgpack.encode(tally), type=Tally)
    assert (tally.counts(), tally.total()) == ({ANN: 2000, BOB: 1000}, 3000)
    assert len(tally.recent) == UNSETTLED_STEPS


def test_a_branch_that_wins_replaces_the_other():
    tally = Tally().after(100, chain(1, 100, ANN))
    assert tally.after(95, [*chain(91, 95, BOB), *chain(1, 90, ANN)]).counts() == {ANN: 90, BOB: 5}


def test_a_successor_counts_on_without_the_manifests_of_its_parent():
    assert Tally().after(100, chain(1, 100, ANN)).after(140, chain(101, 140, BOB)).counts() == {ANN: 100, BOB: 40}


def test_steps_after_a_long_rollback_count_again():
    assert Tally().after(100, chain(1, 100, ANN)).after(10, []).after(12, chain(11, 12, BOB)).counts()[BOB] == 2


def test_a_flood_of_keys_displaces_no_large_count(monkeypatch):
    monkeypatch.setattr(contributors, "MAX_COUNTED", 4)
    flood = [b"%d" % number for number in range(100)]
    tally = Tally().after(200, [*chain(11, 11, *flood), *chain(1, 10, ANN)])
    assert (len(tally.settled), tally.counts()[ANN], tally.total()) == (4, 10, 110)
