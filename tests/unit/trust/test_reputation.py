"""Verdicts to reputations, over restarts."""

from hypothesis import given
from hypothesis import strategies as st

from p2prl.groups.admission import REASONS
from p2prl.records import Verdict
from p2prl.trust import reputation
from p2prl.trust.reputation import (
    GRAVE,
    HALF_LIFE_S,
    INNOCENT,
    PROVEN,
    Reputation,
    Reputations,
    after_verdict,
    quarantined,
    score,
)
from tests.factories import NOW, identity
from tests.unit.conftest import MakeStores

GOOD = Verdict(bytes(32), True, "")
FORGED = Verdict(bytes(32), False, "wrong_reward")


def after(*reasons: str, each_s: float = 1.0) -> tuple[Reputation, float]:
    standing, now = Reputation(), 0.0
    for reason in reasons:
        now += each_s
        standing = after_verdict(standing, not reason, reason, now)
    return standing, now


def test_a_stranger_is_heard() -> None:
    assert score(Reputation(), 0.0) == 0.8
    assert not quarantined(Reputation(), 0.0)


def test_forgers_are_shut_out_soon_and_forgiven_slowly() -> None:
    standing, now = after(*["wrong_reward"] * 3)
    assert quarantined(standing, now)
    assert not quarantined(standing, now + 10 * HALF_LIFE_S)


def test_one_fault_does_not_shut_out_a_good_peer() -> None:
    standing, now = after(*[""] * 30, "wrong_reward", *[""] * 30)
    assert score(standing, now) > 0.9


def test_lateness_is_no_fault() -> None:
    standing, now = after(*["too_old", "unknown_version", "duplicate"] * 100)
    assert score(standing, now) == 0.8


def test_the_sets_name_real_reasons() -> None:
    assert set(REASONS) >= GRAVE | INNOCENT | PROVEN
    assert not GRAVE & INNOCENT


@given(st.lists(st.tuples(st.sampled_from(["", *REASONS]), st.floats(-10, 1e6)), max_size=50))
def test_a_score_is_always_a_share(verdicts: list[tuple[str, float]]) -> None:
    standing = Reputation()
    for reason, now in verdicts:
        standing = after_verdict(standing, not reason, reason, now)
        assert 0.0 < score(standing, now) < 1.0


def test_a_forger_is_shut_out_once_also_after_a_restart(open_node_stores: MakeStores, told) -> None:
    trust, forger = open_node_stores().context.trust, identity(3).peer_id
    for _ in range(5):
        trust.record_verdict(forger, FORGED)
    assert [event for _, event, _ in told] == [
        "peer in quarantine: its groups are refused for a few hours"
    ] and trust.standing(forger).is_quarantined
    assert not trust.standing("an unknown peer").is_quarantined
    trust.save_reputations()
    assert open_node_stores().context.trust.standing(forger).is_quarantined


def test_a_node_never_judges_itself(open_node_stores: MakeStores) -> None:
    stores = open_node_stores()
    for _ in range(5):
        stores.context.trust.record_verdict(stores.context.me, FORGED)
    assert (
        not stores.context.trust.standing(stores.context.me).is_quarantined
        and stores.context.trust.standing(stores.context.me).score == 0.8
    )


def test_being_refused_in_quarantine_does_not_prolong_it() -> None:
    reputations = Reputations({})
    for _ in range(3):
        reputations.record_verdict("forger", FORGED, NOW)
    before = score(reputations.of("forger"), NOW + HALF_LIFE_S)
    reputations.record_verdict("forger", Verdict(bytes(32), False, "quarantined"), NOW + HALF_LIFE_S)
    assert score(reputations.of("forger"), NOW + HALF_LIFE_S) == before


def test_counts_are_for_people() -> None:
    reputations = Reputations({})
    for verdict in (GOOD, GOOD, FORGED):
        reputations.record_verdict("maker", verdict, NOW)
    counts = reputations.counts("maker")
    assert (counts.admitted, counts.refused) == (2, 1)


def test_a_crowd_of_new_peers_does_not_push_out_the_one_in_quarantine(monkeypatch) -> None:
    monkeypatch.setattr(reputation, "MAX_PEERS", 8)
    reputations = Reputations({})
    for _ in range(3):
        reputations.record_verdict("forger", FORGED, NOW)
    for number in range(100):
        reputations.record_verdict(f"new {number}", GOOD, NOW)
    assert quarantined(reputations.of("forger"), NOW)
    assert len(reputations.take_changed()) <= 8
