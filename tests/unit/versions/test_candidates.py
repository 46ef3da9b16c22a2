"""Heads that peers told of: the leader's first, others in turn, liars ever later."""

from p2prl.versions.sync.candidates import LONGEST_PAUSE_S, MAX_HOLDERS, Candidate, HeadCandidates


def head(number: int) -> bytes:
    return number.to_bytes(32, "big")


def test_the_leaders_newest_head_comes_first_then_the_longest_waiting() -> None:
    candidates = HeadCandidates()
    candidates.announced(head(1), "a", "leader")
    candidates.announced(head(2), "b", "leader")
    candidates.announced(head(3), "leader", "leader")
    candidates.announced(head(4), "leader", "leader")
    order = [candidates.next("leader", 0.0) for _ in range(4)]
    assert order == [Candidate(head(4), "leader"), Candidate(head(1), "a"), Candidate(head(2), "b"), None]


def test_who_fails_waits_longer_each_time_and_the_leader_a_second() -> None:
    candidates, now, waits = HeadCandidates(), 0.0, []
    candidates.announced(head(1), "liar", "leader")
    for _ in range(12):
        candidate = candidates.next("leader", now)
        assert candidate is not None
        candidates.failed(candidate, "leader", now)
        wait_s = candidates.wait_s(now)
        assert wait_s is not None
        assert candidates.next("leader", now) is None and not candidates.is_ready("liar", now)
        waits.append(wait_s)
        now += wait_s
    assert waits[:3] == [1.0, 2.0, 4.0] and waits[-1] == LONGEST_PAUSE_S
    for number in range(5):
        candidates.failed(Candidate(head(number), "leader"), "leader", now)
        assert candidates.is_ready("leader", now + 1.0)
    candidates.done(Candidate(head(1), "liar"))
    assert candidates.is_ready("liar", now)


def test_nobody_fills_the_table_for_others() -> None:
    candidates = HeadCandidates()
    candidates.announced(head(0), "leader", "leader")
    for number in range(1000):
        candidates.announced(head(number), f"peer {number}", "leader")
    assert candidates.next("leader", 0.0) == Candidate(head(0), "leader")
    found = []
    while (candidate := candidates.next("leader", 0.0)) is not None:
        found.append(candidate.holder)
    assert len(found) == MAX_HOLDERS - 1 and found[-1] == "peer 999"
