"""Choose the peers that a non-voting node pings in each round of `PeersLoop`: a few neighbours, in rotation.

In a large swarm, pinging all peers would cost a node more than its work. Each neighbour is pinged often enough to count as
live, and one that is gone is replaced by a random peer. Learners are neighbours only where workers are few, to spare them:
all nodes join through them, and get their gossip anyway.
"""

import random
from collections.abc import Collection, Set

NUM_NEIGHBOURS = 6  # of a worker; learners, which vote in leader elections, all ping each other
PING_EVERY = 2  # rounds between two pings, so each neighbour gets one every 24 s
MAX_CANDIDATES = 3  # possible new neighbours that are tried in one round


def to_call(
    greeted: Collection[str],
    live: Set[str],
    others: Set[str],
    round_number: int,
    rng: random.Random,
    learners: Set[str] = frozenset(),
) -> tuple[str, ...]:
    """Return this round's peers. Neighbours are the live ones of `greeted`; missing ones are recruited from `others`."""
    workers_first = sorted((peer for peer in greeted if peer in live), key=learners.__contains__)
    neighbours = workers_first[:NUM_NEIGHBOURS]
    workers = others - learners
    needs_learners = not neighbours or len(workers) < NUM_NEIGHBOURS
    has_vacancy = sum(peer not in learners for peer in neighbours) < NUM_NEIGHBOURS
    candidates = sorted((others if needs_learners else workers) - {*workers_first}) if has_vacancy else []
    is_odd_round = round_number % PING_EVERY > 0
    # Recruiting alternates with pinging the neighbours, as the candidates may all be gone.
    if candidates and not (neighbours and is_odd_round):
        return tuple(rng.sample(candidates, min(MAX_CANDIDATES, len(candidates))))
    if not neighbours or (is_odd_round and not candidates):
        return ()
    return (neighbours[round_number // PING_EVERY % len(neighbours)],)
