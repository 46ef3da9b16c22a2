"""Honest workers are audited less and less; those who don't draw are found, also when they mostly do."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.trust import audits
from p2prl.trust.audits import AUDIT_ONE_GROUP_IN, LOG_LIMIT, NUM_PROBATION_GROUPS, Audits, log_likelihood_ratio

MAKER, HONEST, OTHERWISE = "maker", (-1.0,) * 8, 5.0
PARENT = bytes(32)


def ids(count: int, seed: int = 0) -> list[bytes]:
    source = random.Random(seed)
    return [source.randbytes(32) for _ in range(count)]


def test_the_first_groups_of_each_maker_are_audited_and_later_ones_at_random() -> None:
    known, count = Audits(b"secret"), 8000
    for group_id in ids(NUM_PROBATION_GROUPS):
        assert known.is_due(MAKER, group_id, PARENT)
        assert known.audited(MAKER, group_id, HONEST) == ""
        assert not known.is_due(MAKER, group_id, PARENT), "once is enough"
    later, parents = ids(count, seed=1), ids(count // 20, seed=2)

    def due(audits: Audits) -> set[bytes]:
        return {each for number, each in enumerate(later) if audits.is_due(MAKER, each, parents[number // 20])}

    assert 0.7 < len(due(known)) * AUDIT_ONE_GROUP_IN / count < 1.3
    assert all(known.is_due("another", group_id, PARENT) for group_id in later)
    other = Audits(b"another secret")
    for group_id in ids(NUM_PROBATION_GROUPS):
        other.audited(MAKER, group_id, HONEST)
    assert due(other) != due(known)


def test_a_group_that_nobody_drew_is_refused_and_then_its_maker() -> None:
    known = Audits(b"")
    reasons = [known.audited(MAKER, group_id, (OTHERWISE, OTHERWISE, *HONEST[2:])) for group_id in ids(20)]
    assert "undrawn_maker" in reasons[:10]
    assert Audits(b"").audited(MAKER, bytes(32), (OTHERWISE,) * 3) == "undrawn"
    assert Audits(b"").audited(MAKER, bytes(32), (OTHERWISE,) * 8) == "undrawn_maker"


def test_a_suspicion_has_all_groups_audited() -> None:
    known = Audits(b"")
    for group_id in ids(200):
        known.audited(MAKER, group_id, HONEST)
    assert not all(known.is_due(MAKER, group_id, PARENT) for group_id in ids(50, seed=1))
    assert known.audited(MAKER, bytes(32), (2 * OTHERWISE, *HONEST[1:])) == ""
    assert all(known.is_due(MAKER, group_id, PARENT) for group_id in ids(50, seed=1))


@given(st.lists(st.floats(-1e4, 1e4), min_size=1, max_size=16))
def test_a_bet_is_finite_and_never_won_without_evidence(evidence: list[float]) -> None:
    bet = log_likelihood_ratio(evidence)
    assert math.isfinite(bet)
    assert bet <= max(0.0, math.fsum(max(0.0, each) for each in evidence)) + 1e-9


def test_honest_groups_are_refused_less_often_than_the_limit_says() -> None:
    """The odds of an answer are at most fair: here 1 in 50 is 25 to 1 against its worker, where 1 in 25 would be fair."""
    source, count = random.Random(2), 20_000
    refused = 0
    for _ in range(count):
        evidence = [math.log(25) if source.random() < 0.02 else math.log(0.5) for _ in range(8)]
        refused += log_likelihood_ratio(evidence) > LOG_LIMIT
    assert refused <= 2


def test_what_is_remembered_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audits, "MAX_REMEMBERED", 3)
    known = Audits(b"")
    first, *others = ids(5)
    for number, group_id in enumerate((first, *others)):
        known.audited(f"maker {number}", group_id, HONEST)
    assert known.is_due("maker 0", first, PARENT)
    assert len(known._counts) == len(known._passed) == 3


def test_a_stamp_of_weights_that_are_gone_evades_no_audit_and_a_failure_costs_the_standing() -> None:
    known = Audits(b"")
    for group_id in ids(NUM_PROBATION_GROUPS):
        known.audited(MAKER, group_id, HONEST)
    assert all(known.is_due(MAKER, group_id, PARENT, is_exact=False) for group_id in ids(50, seed=1))
    assert known.audited(MAKER, bytes(32), (0.1,) * 8, is_exact=False) == "weights_gone"
    for group_id in ids(NUM_PROBATION_GROUPS, seed=2):
        assert known.is_flagged(MAKER)
        known.audited(MAKER, group_id, HONEST)
    assert not known.is_flagged(MAKER)


def test_a_learner_that_passes_false_groups_is_found_and_its_word_is_void() -> None:
    known, names = Audits(b"secret"), [bytes([number]) * 32 for number in range(40)]
    workers = {name: f"key {name[0] // 10}" for name in names}
    for name in names:
        known.record_finding("liar", workers[name], name, -99.0)
    due = [name for name in names if known.is_due(workers[name], name, b"")]
    assert 0 < len(due) < 20 and known.audited(workers[due[0]], due[0], [2.0] * 8) == "undrawn"
    known.record_finding("liar", "key 3", b"later", -99.0)
    assert all(known.is_due(workers.get(name, "key 3"), name, b"") for name in (*names, b"later"))
