"""A leader is barred only while nothing of its versions arrives, here or elsewhere."""

from p2prl.leadership.store import BARRED_S, STALLED_S, Seen, WithholdingDetector


def test_a_leader_is_barred_for_a_while_when_nothing_arrives() -> None:
    known, lacking = WithholdingDetector(), Seen("leader", True, 0)
    assert not known.observe(lacking, 0.0) and not known.observe(lacking, STALLED_S - 1)
    assert known.observe(lacking, STALLED_S) and known.is_barred("leader", STALLED_S)
    assert not known.is_barred("another", STALLED_S) and not known.is_barred("leader", STALLED_S + BARRED_S)


def test_a_slow_download_and_a_head_that_others_have_bar_nobody() -> None:
    known = WithholdingDetector()
    assert not any(known.observe(Seen("leader", True, second // 50), float(second)) for second in range(1000))
    assert not any(known.observe(Seen("leader", False, 0), float(second)) for second in range(1000, 2000))
