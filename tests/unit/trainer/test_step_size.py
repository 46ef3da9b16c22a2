"""Factors that shorten a step stay within their bounds, however the step's groups were split over learners."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import merge, summary
from p2prl.trainer.step_size import gradient_factor, remaining_share, unsolved_share

norms = st.floats(1e-9, 1e9)


@given(norms, norms, st.just(0.0) | norms, st.just(0.0) | st.floats(0.1, 10))
def test_a_clipped_gradient_is_within_both_limits(norm: float, most: float, usual: float, times: float) -> None:
    factor = gradient_factor(norm, most, usual, times)
    limit = min(most, times * usual) if times * usual else most
    assert 0 < factor <= 1
    assert factor * norm <= limit * (1 + 1e-9)
    assert factor == 1 or norm + 1e-6 > limit, "a gradient within the limits stays as it is"


@given(st.integers(0, 100), st.integers(0, 100))
def test_shares_of_a_step_and_of_a_run_are_shares(part: int, more: int) -> None:
    whole = part + more
    assert unsolved_share([1.0] * part + [0.9] * more, 1.0) == pytest.approx(more / whole if whole else 1)
    assert remaining_share(part, whole) == pytest.approx(more / whole if whole else 1)
    assert remaining_share(whole + 1, part) == (0 if part else 1)


def test_learners_count_the_same_solved_groups_however_they_share_them(policy, tools) -> None:
    step = tools.make_step(policy, 6, 2)
    for group in range(6):
        for answer in range(8):
            step = tools.with_reward(step, group, answer, float(group % 2 or answer % 2))
    parts = []
    for number in range(6):
        rows = slice(number, number + 1)
        alone = msgspec.structs.replace(
            step, groups=step.groups[rows], group_ids=step.group_ids[rows], ages=step.ages[rows]
        )
        parts.append(summary(collate(alone, 64)))
    whole = summary(collate(step, 64))
    assert unsolved_share(whole.lowest, 1.0) == 0.5

    @given(st.lists(st.integers(0, 3), min_size=6, max_size=6))
    def check(learners: list[int]) -> None:
        each = [
            merge([part for part, at in zip(parts, learners, strict=True) if at == learner]) for learner in range(4)
        ]
        merged = merge(each)
        assert unsolved_share(merged.lowest, 1.0) == 0.5

    check()
