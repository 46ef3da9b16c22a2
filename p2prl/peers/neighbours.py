"""Choose the peers that a node calls in each round if it does not vote: a few neighbours, one after the other.

In a large swarm, calls to all peers would cost a node more than its work. Each neighbour is called often enough to count as
live, and one that is gone is replaced by another peer, chosen at random. Learners are neighbours only where others are few:
all nodes join through them, and hear of them anyway.
"""

import random
from collections.abc import Collection, Set

NUM = 6
EVERY = 2  # rounds between two calls, so each neighbour is called every 24 s
TRIED = 3  # new peers in a round


def to_call(
    met: Collection[str],
    live: Set[str],
    others: Set[str],
    round_number: int,
    source: random.Random,
    learners: Set[str] = frozenset(),
) -> tuple[str, ...]:
    known = sorted((peer for peer in met if peer in live), key=learners.__contains__)
    near = known[:NUM]
    is_off = round_number % EVERY > 0
    new = sorted(others - {*near} - learners) if sum(peer not in learners for peer in near) < NUM else []
    if new and not (near and is_off):  # in between, those that answer are called, as the new ones may all be gone
        return tuple(source.sample(new, min(TRIED, len(new))))
    if not near or (is_off and not new):
        return ()
    return (near[round_number // EVERY % len(near)],)
