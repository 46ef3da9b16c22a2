"""Choose the peers that a non-voting node pings in each round of `PeersLoop`: a few neighbours, in rotation.

In a large swarm, pinging all peers would cost a node more than its work. Each neighbour is pinged often enough to count as
live, and one that is gone is replaced by a random peer. Learners are neighbours only where workers are few, to spare them:
all nodes join through them, and get their gossip anyway.
"""

import random
from collections.abc import Collection, Set

NUM_NEIGHBOURS = 6  # of a worker; learners, which vote in leader elections, all ping each other
PING_EVERY = 2  # rounds between two pings, so each neighbour gets one every 24 s
NUM_WHILE_RESTING = 1  # A resting node only stays in touch. The leader names neighbours when it calls the node back.
MAX_CANDIDATES = 3  # possible new neighbours that are tried in one round


def num_wanted(is_resting: bool) -> int:
    return NUM_WHILE_RESTING if is_resting else NUM_NEIGHBOURS


def to_call(
    greeted: Collection[str],
    live: Set[str],
    others: Set[str],
    round_number: int,
    rng: random.Random,
    learners: Set[str] = frozenset(),
    num_neighbours: int = NUM_NEIGHBOURS,
) -> tuple[str, ...]:
    """Return this round's peers. Neighbours are the live ones of `greeted`; missing ones are recruited from `others`."""
    workers_first = sorted((peer for peer in greeted if peer in live), key=learners.__contains__)
    neighbours = workers_first[:num_neighbours]
    workers = others - learners
    needs_learners = not neighbours or len(workers) < NUM_NEIGHBOURS
    has_vacancy = sum(peer not in learners for peer in neighbours) < num_neighbours
    candidates = sorted((others if needs_learners else workers) - {*workers_first}) if has_vacancy else []
    turn, phase = divmod(round_number, PING_EVERY * NUM_NEIGHBOURS // num_neighbours)
    # Recruiting alternates with pinging the neighbours, as the candidates may all be gone.
    if candidates and (not neighbours or phase == 0):
        return tuple(rng.sample(candidates, min(MAX_CANDIDATES, len(candidates))))
    if not neighbours or phase != (1 if candidates else 0):
        return ()
    return (neighbours[turn % len(neighbours)],)
