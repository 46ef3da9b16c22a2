"""Elect the leader: one lease a term, won by a majority of a small electorate and renewed by gossip.

Terms and votes are as in Raft. A lease is the leader's signed heartbeat, and the standby is the learner that keeps a
trainer running, to lead next.

`decide` is pure: it takes a state, an event and monotonic seconds, and returns the next state and the actions that `store.py`
carries out in order. Records arrive verified: their signatures are good, the signer is the leader, candidate or voter that
the record names, and the recipe lets it learn.

Invariants:

* A voter grants a term once. `PersistVote` comes before its `Grant`, so a restart forgets no vote. So two candidates that
  name the same electorate can't both win a term.
* An untrusted peer can neither replace a live leader nor exhaust the term numbers. While our leader is live and has
  published in its term, another lease counts only with a version that was verified here, or with our own vote. Without such
  a version, no lease moves the term by more than MAX_JUMP.
* On a busy machine everything is late. A node that saw late renewals, or ran late itself, waits longer before it declares
  the leader dead, up to `suspect_at_most_s`.
* Two leaders at once need a partition of the network, in which even a lone survivor may lead. The order of chains
  (`tree.order_key`) makes that harmless. When the leaders hear each other, the one with the higher (term, blake3 of
  peer id) stays, unless the head is the other one's. A leader that hears no other peer goes on: it may be alone.
"""

from collections.abc import Iterable
from enum import StrEnum

import msgspec

from p2prl.leadership.rank import electorate, jitter, rank_of_lease
from p2prl.records import Lease, Version, VoteRequest
from p2prl.versions.chain.tree import MAX_TERM


class Role(StrEnum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Refusal(StrEnum):
    """Why a vote was refused."""

    NOT_NAMED = "not_named"
    NOT_READY = "not_ready"
    LEADING = "leading"
    LEASE_ALIVE = "lease_alive"
    ALREADY_VOTED = "already_voted"
    HEAD_BEHIND = "head_behind"
    BAD_TERM = "bad_term"


class ElectionRules(msgspec.Struct, frozen=True):
    """Timing of elections. A new leader takes over within suspect_s + vote_s and one training step."""

    renew_s: float = 1.0
    suspect_s: float = 3.5  # the lease timeout
    late_weight: float = 1.5  # extra timeout for each second by which renewals, or this node's event loop, were late
    kept_late: float = 0.995  # decay of that lateness at each tick: a half-life of 35 s
    suspect_at_most_s: float = 10.0
    vote_s: float = 2.0  # the timeout of a round of votes
    heard_s: float = 5.0
    electorate: int = 7
    rank_delay_s: float = 1.0  # the k-th candidate waits k times this long, so a dead first one blocks nobody
    keep_standby_s: float = 5.0  # grace period before a silent standby is replaced: it may only have lost packets
    cold_delay_s: float = 2.0  # extra wait of candidates other than the standby, whose trainers have yet to start


class Facts(msgspec.Struct, frozen=True):
    """This node's current knowledge. `live`: members heard within `heard_s`, us too. `eligible`: candidates by rank.

    `num_groups` is the number of groups that the head's chain has trained on, or -1 if the founder's roster invalidates the
    head, which then ranks below all others.
    """

    live: frozenset[str]
    eligible: tuple[str, ...]
    head: Version
    num_groups: int
    can_lead: bool
    manifest_id: bytes = bytes(32)
    lag_s: float = 0.0  # of our event loop: renewals may still wait in our sockets
    proven: bool = False  # the head was published by the leader that we follow (or are), in its term
    heir: str = ""  # a faster learner, which replaces our standby


class Round(msgspec.Struct, frozen=True):
    """A round of votes for this node as candidate."""

    request: VoteRequest
    ends_at: float
    votes: tuple[tuple[str, bytes], ...] = ()  # (voter, signed vote)
    refused: frozenset[str] = frozenset()  # voters


class ElectionState(msgspec.Struct, frozen=True):
    """One node's view of the election. Times are monotonic seconds of this process."""

    me: str
    swarm: bytes
    voted_term: int = 0  # as PersistVote last wrote it
    rules: ElectionRules = ElectionRules()
    role: Role = Role.FOLLOWER
    term: int = 0  # of the lease that we follow or hold
    leader: str = ""  # of this term; "" before any lease was heard
    standby: str = ""  # named by the leader, or by us while we lead
    standby_at: float = 0.0  # when we, as the leader, last saw it live
    sequence: int = -1  # of the leader's newest renewal, or of our own while we lead
    past: tuple[tuple[int, str, int], ...] = ()  # (term, leader, sequence) that we followed before, against replays
    seen_term: int = 0  # the highest term in any request or lease
    listening_since: float | None = None  # when we started, or last stopped leading
    late_s: float = 0.0  # decaying maximum of the lateness of renewals and of our event loop
    lease_at: float | None = None  # when the last renewal was heard, or sent while we lead
    not_before: float = 0.0  # we don't ask for votes earlier
    silent_until: float = 0.0  # we don't vote earlier, not for ourselves either: our votes before a restart are unknown
    attempts: int = 0  # failed rounds since the last lease
    outvoted: int = 0  # rounds that failed on ALREADY_VOTED: each doubles the step to the next term
    granted: tuple[int, str] = (0, "")  # the term and candidate that we voted for last
    round: Round | None = None
    facts: Facts | None = None


class Tick(msgspec.Struct, frozen=True):
    """Sent several times a second, and at once when a fact has changed."""

    facts: Facts


class LeaseHeard(msgspec.Struct, frozen=True):
    """`proven`: we have verified a version of the lease's term and leader, with its votes."""

    lease: Lease
    proven: bool = False


class HeadMoved(msgspec.Struct, frozen=True):
    """This node published a version: a leader renews its lease at once, with the new head."""


class VoteAsked(msgspec.Struct, frozen=True):
    request: VoteRequest


class VoteGiven(msgspec.Struct, frozen=True):
    """A voter's reply to our request of `term`: its signed vote, or None with a reason and the lease that it follows.

    A voter that does not answer causes no event: the round ends after `vote_s`.
    """

    term: int
    voter: str
    vote: bytes | None
    reason: str = ""
    lease: Lease | None = None


Event = Tick | HeadMoved | LeaseHeard | VoteAsked | VoteGiven


class PersistVote(msgspec.Struct, frozen=True):
    """Write the voted term to disk before the next action."""

    term: int


class Grant(msgspec.Struct, frozen=True):
    """Sign a Vote for `request` and reply with it. If we are the candidate, send it back as our own VoteGiven."""

    request: VoteRequest


class Refuse(msgspec.Struct, frozen=True):
    request: VoteRequest
    reason: str


class AskVotes(msgspec.Struct, frozen=True):
    """Call every voter (never ourselves) with `request`, for at most `vote_s`."""

    request: VoteRequest
    voters: tuple[str, ...]


class BecomeLeader(msgspec.Struct, frozen=True):
    """This node leads `term`. `votes` (signed) go into its first manifest."""

    term: int
    votes: tuple[bytes, ...]


class StepDown(msgspec.Struct, frozen=True):
    reason: str


class Renew(msgspec.Struct, frozen=True):
    """Sign and gossip a Lease of this term with the next sequence number; with `resigns`, the last one."""

    term: int
    sequence: int
    resigns: bool = False


Action = PersistVote | Grant | Refuse | AskVotes | BecomeLeader | StepDown | Renew


KEPT_LEASES = 8
MAX_JUMP = 1024  # an unproven term may be this far above those that we voted for, followed or verified
MAX_DOUBLINGS = 9  # of the step to our next term, which stays below MAX_JUMP
Decision = tuple[ElectionState, tuple[Action, ...]]


def decide(state: ElectionState, event: Event, now: float) -> Decision:
    """Return the next state and the actions for one event."""
    match event:
        case Tick(facts):
            return _on_tick(state, facts, now)
        case HeadMoved():
            return _renew(state, now) if state.role is Role.LEADER else (state, ())
        case LeaseHeard(lease, proven):
            return _on_lease(state, lease, now, proven)
        case VoteAsked(request):
            return _on_request(state, request, now)
        case VoteGiven():
            return _on_vote(state, event, now)


def suspect_at(state: ElectionState) -> float | None:
    """Return the time at which the lease expires without a renewal; None before the first tick."""
    if state.listening_since is None:
        return None
    last = state.listening_since if state.lease_at is None else state.lease_at
    return last + _lease_timeout_s(state)


def _lease_timeout_s(state: ElectionState) -> float:
    rules = state.rules
    return min(rules.suspect_s + rules.late_weight * state.late_s, rules.suspect_at_most_s)


def standby(state: ElectionState, eligible: Iterable[str]) -> str | None:
    """Return the peer that keeps a warm learner: named by the leader, else the first in rank except the leader."""
    return state.standby or next((peer for peer in eligible if peer != state.leader), None)


# -- transitions ----------------------------------------------------------------------------------------------------


def _on_tick(state: ElectionState, facts: Facts, now: float) -> Decision:
    since = now if state.listening_since is None else state.listening_since
    late_s = max(facts.lag_s, state.late_s * state.rules.kept_late)
    state = _set(state, facts=facts, listening_since=since, late_s=late_s)
    if state.role is Role.LEADER:
        if not facts.can_lead:
            return _resign(state, now)
        if facts.head.term > state.term:  # after a partition; a manifest needs at least its parent's term
            state, actions = _campaign(_step_down(state, now), facts, now)
            return state, (StepDown(f"the chain has come to term {facts.head.term}, ours is {state.term}"), *actions)
        if state.lease_at is None or now - state.lease_at >= state.rules.renew_s:
            return _renew(state, now)
        return state, ()
    if state.round is not None:
        if now < state.round.ends_at:
            return state, ()
        state = _fail_round(state, now)
    if _may_campaign(state, facts, now):
        return _campaign(state, facts, now)
    return state, ()


def _on_lease(state: ElectionState, lease: Lease, now: float, proven: bool = False) -> Decision:
    if lease.term > MAX_TERM or not (proven or _is_plausible_term(state, lease.term)):
        return state, ()
    state = _set(state, seen_term=max(state.seen_term, lease.term))
    # Our own leases come back to us by gossip, also from before a restart.
    is_believed = proven or _is_credible(state, lease, now)
    if lease.leader == state.me or not is_believed or not _should_follow(state, lease, now, proven):
        return state, ()
    actions: tuple[Action, ...] = ()
    if state.role is Role.LEADER:
        actions = (StepDown(f"{lease.leader} leads term {lease.term}, ours is {state.term}"),)
    past = state.past
    late_s = state.late_s
    if (lease.term, lease.leader) == (state.term, state.leader) and state.lease_at is not None:
        late_s = max(late_s, now - state.lease_at - 1.5 * state.rules.renew_s)
    elif state.leader:
        past = (*state.past, (state.term, state.leader, state.sequence))[-KEPT_LEASES:]
    # Follow this leader. A lease that resigns is backdated, so that it expires at once.
    state = _set(state, role=Role.FOLLOWER, term=lease.term, leader=lease.leader, past=past, late_s=late_s)
    lease_at = now - _lease_timeout_s(state) if lease.resigns else now
    state = _set(state, standby=lease.standby, sequence=lease.sequence, lease_at=lease_at, round=None)
    return _set(state, attempts=0, outvoted=0, not_before=0.0), actions


def _should_follow(state: ElectionState, lease: Lease, now: float, proven: bool) -> bool:
    """Whether to follow this renewal from now on."""
    if (lease.term, lease.leader) == (state.term, state.leader):
        return lease.sequence > state.sequence
    for term, leader, sequence in state.past:
        if (lease.term, lease.leader) == (term, leader) and lease.sequence <= sequence:
            return False
    if rank_of_lease(lease.term, lease.leader) > rank_of_lease(state.term, state.leader):
        return True
    if state.role is Role.LEADER and proven and not (state.facts and state.facts.proven):
        return True  # its versions count, and we have none: it would never believe our lease
    # After a partition the only living leader may have the lower term.
    return state.role is not Role.LEADER and _expired(state, now)


def _is_plausible_term(state: ElectionState, term: int) -> bool:
    """Whether elections can plausibly have reached this term."""
    head_term = state.facts.head.term if state.facts is not None else 0
    return term <= max(state.term, state.voted_term, head_term) + MAX_JUMP


def _is_credible(state: ElectionState, lease: Lease, now: float) -> bool:
    """Whether to believe a lease without a verified version, given the leader that we follow."""
    if lease.leader == state.leader or (lease.term, lease.leader) == state.granted:
        return True
    followed = state.leader and state.facts is not None and state.facts.proven
    return not followed or (state.role is not Role.LEADER and _expired(state, now))


def _on_request(state: ElectionState, request: VoteRequest, now: float) -> Decision:
    refusal = _refusal(state, request, now)
    if request.term <= MAX_TERM and _is_plausible_term(state, request.term):
        state = _set(state, seen_term=max(state.seen_term, request.term))
    if refusal is not None:
        return state, (Refuse(request, refusal),)
    # Give the candidate time to win, and end our own round of a lower term.
    wait = now + state.rules.vote_s + state.rules.rank_delay_s * jitter(state.swarm, state.me, request.term)
    state = _set(state, voted_term=request.term, round=None, role=Role.FOLLOWER, not_before=wait)
    state = _set(state, granted=(request.term, request.candidate))
    return state, (PersistVote(request.term), Grant(request))


def _on_vote(state: ElectionState, reply: VoteGiven, now: float) -> Decision:
    alive = reply.reason in (Refusal.LEASE_ALIVE, Refusal.LEADING)
    if reply.lease is not None and alive and reply.lease.term > state.term:
        return _on_lease(state, reply.lease, now)  # another candidate won, and its lease did not reach us
    vote_round = state.round
    if vote_round is None or reply.term != vote_round.request.term or reply.voter not in vote_round.request.electorate:
        return state, ()
    if reply.voter in vote_round.refused or any(voter == reply.voter for voter, _ in vote_round.votes):
        return state, ()
    num_named = len(vote_round.request.electorate)
    needed = num_named // 2 + 1
    if reply.vote is None:
        vote_round = msgspec.structs.replace(vote_round, refused=vote_round.refused | {reply.voter})
        state = _set(state, round=vote_round)
        if num_named - len(vote_round.refused) < needed:
            return _fail_round(state, now, reply.reason), ()
        return state, ()
    vote_round = msgspec.structs.replace(vote_round, votes=(*vote_round.votes, (reply.voter, reply.vote)))
    if len(vote_round.votes) < needed:
        return _set(state, round=vote_round), ()
    term = vote_round.request.term
    state = _set(state, role=Role.LEADER, term=term, leader=state.me, sequence=-1, round=None)
    state, renewal = _renew(_set(state, attempts=0, outvoted=0), now)
    return state, (BecomeLeader(term, tuple(vote for _, vote in vote_round.votes)), *renewal)


def _refusal(state: ElectionState, request: VoteRequest, now: float) -> Refusal | None:
    if state.me not in request.electorate:
        return Refusal.NOT_NAMED
    if request.term > MAX_TERM or not _is_plausible_term(state, request.term):
        return Refusal.BAD_TERM
    if state.facts is None or now < state.silent_until:
        return Refusal.NOT_READY
    if state.role is Role.LEADER:
        return Refusal.LEADING
    # A leader that asks for a new term has given up its lease, as after a restart.
    if not _expired(state, now) and request.candidate != state.leader:
        return Refusal.LEASE_ALIVE
    if request.term <= max(state.voted_term, state.term):
        return Refusal.ALREADY_VOTED
    own = state.facts
    theirs = request
    if (theirs.num_groups, theirs.head.term, theirs.head.step) < (
        own.num_groups,
        own.head.term,
        own.head.step,
    ):
        return Refusal.HEAD_BEHIND
    return None


def _may_campaign(state: ElectionState, facts: Facts, now: float) -> bool:
    deadline = suspect_at(state)
    if deadline is None or not facts.can_lead or state.me not in facts.eligible:
        return False
    others = [peer for peer in facts.eligible if peer != state.leader or peer == state.me]
    start_at = deadline
    if state.me != state.standby:
        start_at += others.index(state.me) * state.rules.rank_delay_s
        start_at += state.rules.cold_delay_s if state.standby in others else 0.0
    return now >= max(start_at, state.not_before, state.silent_until)


def _campaign(state: ElectionState, facts: Facts, now: float) -> Decision:
    term = max(state.seen_term, state.voted_term, state.term, facts.head.term) + 2 ** min(state.outvoted, MAX_DOUBLINGS)
    if term > MAX_TERM:
        return state, ()
    members = (facts.live - {state.leader}) | {state.me}  # a leader that died lately still counts as live
    voters = electorate(state.swarm, term, members, state.rules.electorate)
    request = VoteRequest(term, state.me, voters, facts.head, facts.num_groups)
    state = _set(
        state,
        role=Role.CANDIDATE,
        seen_term=term,
        round=Round(request, now + state.rules.vote_s),
    )
    ask = AskVotes(request, tuple(voter for voter in voters if voter != state.me))
    if state.me not in voters:
        return state, (ask,)
    return _set(state, voted_term=term), (PersistVote(term), Grant(request), ask)


def _fail_round(state: ElectionState, now: float, reason: str = "") -> ElectionState:
    assert state.round is not None
    # Wait longer after each failure: a node that can't hear the leader must not disturb the others all the time.
    factor = jitter(state.swarm, state.me, state.round.request.term) * min(state.attempts + 1, 5)
    pause_s = state.rules.rank_delay_s * factor
    if reason == Refusal.HEAD_BEHIND and state.facts is not None:
        pause_s += state.rules.rank_delay_s * len(state.facts.eligible)  # let the peers with the newer head ask first
    outvoted = state.outvoted + 1 if reason == Refusal.ALREADY_VOTED else state.outvoted
    state = _set(state, role=Role.FOLLOWER, round=None, attempts=state.attempts + 1, outvoted=outvoted)
    return _set(state, not_before=now + pause_s)


def _renew(state: ElectionState, now: float) -> Decision:
    others = [peer for peer in (state.facts.eligible if state.facts else ()) if peer != state.me]
    # The standby stays while it lives: the learner of any other peer is cold, whatever its rank.
    lives = state.standby in others or now - state.standby_at < state.rules.keep_standby_s
    standby = state.standby if lives and state.standby not in ("", state.me) else next(iter(others), "")
    if state.facts and state.facts.heir in others:
        standby = state.facts.heir
    seen_at = now if standby in others else state.standby_at
    state = _set(state, standby=standby, standby_at=seen_at, sequence=state.sequence + 1, lease_at=now)
    return state, (Renew(state.term, state.sequence),)


def _step_down(state: ElectionState, now: float) -> ElectionState:
    state = _set(state, role=Role.FOLLOWER, leader="", sequence=-1, round=None)
    return _set(state, lease_at=None, listening_since=now)


def _resign(state: ElectionState, now: float) -> Decision:
    """Stop leading, and tell the others, so that they need not wait until the lease expires."""
    state, _ = _renew(state, now)
    last = Renew(state.term, state.sequence, resigns=True)
    state = _step_down(state, now)
    return _set(state, listening_since=now - _lease_timeout_s(state)), (StepDown("this node can't lead now"), last)


def _expired(state: ElectionState, now: float) -> bool:
    deadline = suspect_at(state)
    return deadline is not None and now >= deadline


def _set(state: ElectionState, **changes: object) -> ElectionState:
    return msgspec.structs.replace(state, **changes)
