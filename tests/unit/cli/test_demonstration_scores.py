"""What `recipe new` says of the rewards that demonstrations earn."""

from pathlib import Path

import pytest

from tests.unit.cli.test_demonstrations import SOLVED, files, new, sums, write  # noqa: F401

pytestmark = pytest.mark.slow
REWARDS = """
def correct(completions, answer, **columns):
    return [float(text.strip() == right) for text, right in zip(completions, answer)]


def digits(completions, **columns):
    return [3.0 * text.strip().isdigit() for text in completions]
"""


@pytest.mark.parametrize("num_wrong", [0, 2, 8])
def test_a_reward_for_the_form_does_not_hide_wrong_replies(num_wrong):
    Path("rewards.py").write_text(REWARDS)
    rows = sums(10, 12, "completion")
    write("solved.jsonl", [row | {"completion": "99"} for row in rows[:num_wrong]] + rows[num_wrong:])
    said = new("mine", *SOLVED, "--reward", "rewards.py")[1]
    assert f"(correct {1 - num_wrong / 8:g}, digits 3)" in said and "from digits" not in said
    assert (f"{num_wrong} of them got only 0 from correct" in said) == bool(num_wrong)
