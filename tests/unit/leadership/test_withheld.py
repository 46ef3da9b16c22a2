"""A leader is barred only while nothing of its versions arrives, here or elsewhere."""

from p2prl.leadership.state import BARRED_S, STARVED_S, Seen, Withheld


def test_a_leader_is_barred_for_a_while_when_nothing_arrives() -> None:
    known, lacking = Withheld(), Seen("leader", True, 0)
    assert not known.look(lacking, 0.0) and not known.look(lacking, STARVED_S - 1)
    assert known.look(lacking, STARVED_S) and known.is_barred("leader", STARVED_S)
    assert not known.is_barred("another", STARVED_S) and not known.is_barred("leader", STARVED_S + BARRED_S)


def test_a_slow_download_and_a_head_that_others_have_bar_nobody() -> None:
    known = Withheld()
    assert not any(known.look(Seen("leader", True, second // 50), float(second)) for second in range(1000))
    assert not any(known.look(Seen("leader", False, 0), float(second)) for second in range(1000, 2000))
