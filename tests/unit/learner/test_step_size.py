"""Factors that shorten a step stay within their bounds, however the step's groups were split over learners."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.learner.collate import collate
from p2prl.learner.gradient_parts import merge
from p2prl.learner.step_metrics import summary
from p2prl.learner.step_size import gradient_factor, next_agreement, remaining_share, solved_factor, unsolved_share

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
    assert unsolved_share([(1.0, 1.0)] * part + [(0.9, 1.0)] * more, 1.0) == pytest.approx(more / whole if whole else 1)
    assert remaining_share(part, whole) == pytest.approx(more / whole if whole else 1)
    assert remaining_share(whole + 1, part) == (0 if part else 1)


@given(st.floats(0, 1), st.floats(0, 2), st.floats(), st.tuples(st.floats(-1, 1), st.floats(0), st.floats(0, 1e30)))
def test_agreement_never_takes_the_rate_below_the_unsolved_share_or_above_threefold(
    unsolved: float, agreement: float, age: float, products: tuple[float, ...]
) -> None:
    assert unsolved <= solved_factor(unsolved, next_agreement(agreement, 0.2, age, products)) <= 3


@pytest.mark.parametrize(
    ("cosine", "age", "factor"),
    [(-0.02, 0, 0.25), (-0.015, 0, 0.5), (0, 0, 1), (0.06, 0, 3), (0.015, 16, 1), (0.04, 32, 0.25), (0.06, 256, 1)],
)
@pytest.mark.parametrize("agreement", [0.0, 2.0])
def test_a_steady_cosine_settles_on_one_rate_which_is_lower_for_old_answers(
    cosine: float, age: int, factor: float, agreement: float
) -> None:
    for _ in range(20_000):
        agreement = next_agreement(agreement, 0.2, age, (cosine, 1.0, 1.0))
    assert solved_factor(0.25, agreement) == pytest.approx(factor, abs=0.01)


def test_a_step_without_a_gradient_leaves_the_agreement() -> None:
    assert next_agreement(0.5, 0.2, 0, (0.0, 0.0, 1.0)) == 0.5


def test_learners_count_the_same_solved_groups_however_they_share_them(policy, tools) -> None:
    step = tools.make_step(policy, 6, 2)
    for group in range(6):
        for answer in range(8):
            step = tools.with_reward(step, group, answer, float(group % 2 or answer % 2))
    step = msgspec.structs.replace(step, chances={step.group_ids[1]: 0.25})
    parts = []
    for number in range(6):
        rows = slice(number, number + 1)
        alone = msgspec.structs.replace(
            step, groups=step.groups[rows], group_ids=step.group_ids[rows], ages=step.ages[rows]
        )
        parts.append(summary(collate(alone, 64)))
    whole = summary(collate(step, 64))
    assert unsolved_share(whole.lowest, 1.0) == pytest.approx(3 / 9), (
        "a solved prompt with a quarter of the chance counts 4"
    )

    @given(st.lists(st.integers(0, 3), min_size=6, max_size=6))
    def check(learners: list[int]) -> None:
        each = [
            merge([part for part, at in zip(parts, learners, strict=True) if at == learner]) for learner in range(4)
        ]
        merged = merge(each)
        assert unsolved_share(merged.lowest, 1.0) == pytest.approx(3 / 9)

    check()
