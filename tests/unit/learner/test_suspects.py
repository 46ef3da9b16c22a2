"""The group that breaks steps is found; a learner that is broken itself blames nobody."""

from hypothesis import given
from hypothesis import strategies as st

from p2prl.learner.loop import Suspects

NAMES = [bytes([number]) * 32 for number in range(32)]


def train(suspects: Suspects, waiting: list[bytes], works) -> bytes | None:
    """One step of the loop: what works is trained and waits no more."""
    batch = suspects.batch(waiting)
    if not batch:
        return None
    if not works(batch):
        suspects.failed(batch)
        return None
    for name in batch:
        waiting.remove(name)
    return suspects.worked(batch)


@given(st.integers(2, 32), st.data())
def test_one_bad_group_is_found_and_no_other(num: int, data) -> None:
    bad = data.draw(st.sampled_from(NAMES[:num]))
    suspects, waiting, found = Suspects(), NAMES[:num], []
    for _ in range(24):
        culprit = train(suspects, waiting, lambda batch: bad not in batch)
        if culprit is not None:
            found.append(culprit)
            waiting.remove(culprit)
        if not waiting:
            break
        if waiting == [bad]:
            waiting += [bytes([200]) * 32]  # other groups come
    assert found == [bad]


@given(st.integers(1, 32), st.integers(1, 30))
def test_a_broken_learner_blames_nobody(num: int, num_steps: int) -> None:
    suspects, waiting = Suspects(), NAMES[:num]
    assert [train(suspects, waiting, lambda batch: False) for _ in range(num_steps)] == [None] * num_steps
    assert waiting == NAMES[:num]


def test_a_failure_that_does_not_come_again_changes_nothing() -> None:
    suspects, waiting = Suspects(), NAMES[:4]
    outcomes = iter([False, True])
    assert [train(suspects, waiting, lambda batch: next(outcomes)) for _ in range(2)] == [None, None]
    assert waiting == []
