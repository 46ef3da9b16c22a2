import math
import random
from statistics import fmean, stdev

import pytest

from p2prl.evaluation.details import NO_DETAILS, Column, Details, decoded_details
from p2prl.evaluation.paired import difference
from p2prl.evaluation.results import Score
from tests.drawn_runs import drawn_score


@pytest.mark.parametrize(("num_prompts", "size"), [(32, 8), (100, 1), (256, 1)])
def test_the_paired_error_is_the_spread_of_repeated_comparisons(num_prompts: int, size: int) -> None:
    rng = random.Random(0)
    chances = [rng.betavariate(0.3, 0.3) for _ in range(num_prompts)]
    pairs = [(drawn_score(rng, chances, size), drawn_score(rng, chances, size)) for _ in range(60)]
    found = [difference(*pair) for pair in pairs]
    error = fmean(each.error for each in found)
    assert error == pytest.approx(stdev(each.change for each in found), rel=0.3)
    assert error < 0.75 * math.sqrt(2) * pairs[0][0].error


def test_scores_without_values_by_prompt_are_independent() -> None:
    assert difference(Score(0.5, 0.03), Score(0.75, 0.04)) == (-0.25, 0.05, False)
    assert difference(Score(0.5), Score(0.75)).error == math.inf
    assert difference(Score(0.5, 0.03), Score(0.75, 0.04), "unknown").error == math.inf


@pytest.mark.parametrize("data", [b"\xc1", Details({"": Column((math.nan,), 0.1)}).encoded()])
def test_unreadable_details_are_left_out(data: bytes) -> None:
    assert decoded_details(data) == NO_DETAILS
