"""States of an election, and what they decide, for tests of single decisions."""

from p2prl.leadership import election
from p2prl.leadership.election import ElectionState, Facts, decide
from p2prl.records import Lease, Version, VoteRequest

SWARM = bytes(32)
A, B, C = (f"12D3KooW{letter * 38}" for letter in "abc")
BASE = Version(0, 0, bytes(32))


def facts(*live: str, eligible: tuple[str, ...] = (A, B, C), **over) -> Facts:
    given = {"live": frozenset(live or (A, B, C)), "eligible": eligible, "head": BASE, "num_groups": 0}
    return Facts(**{**given, "can_lead": True, **over})


def node(me: str = A, at: float = 0.0, **over) -> ElectionState:
    state, actions = decide(ElectionState(me=me, swarm=SWARM, **over), election.Tick(facts()), at)
    assert actions == ()
    return state


def lease(leader: str = B, term: int = 1, sequence: int = 0) -> Lease:
    return Lease(term, leader, sequence, BASE, bytes(32), 0, 0)


def hear(state: ElectionState, record: Lease, at: float):
    return decide(state, election.LeaseHeard(record), at)


def request(candidate: str = B, term: int = 1, **over) -> VoteRequest:
    given = {"term": term, "candidate": candidate, "electorate": (A, B, C), "head": BASE, "num_groups": 0}
    return VoteRequest(**{**given, **over})


def kinds(actions) -> list[str]:
    return [type(action).__name__ for action in actions]


def ask_of(state: ElectionState, at: float, given: Facts | None = None):
    state, actions = decide(state, election.Tick(given or facts()), at)
    asks = [action for action in actions if isinstance(action, election.AskVotes)]
    return state, asks[0] if asks else None, actions


def lead(me: str = A, at: float = 4.0) -> ElectionState:
    alone = facts(me, eligible=(me,))
    state, _, _ = ask_of(node(me), at, alone)
    state, actions = decide(state, election.VoteGiven(state.round.request.term, me, b"own"), at)
    assert kinds(actions) == ["BecomeLeader", "Renew"]
    return state
