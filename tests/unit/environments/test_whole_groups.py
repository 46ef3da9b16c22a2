"""Reward functions see whole groups, and an error never becomes a reward where completions are compared."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from p2prl.environments.messages import RewardInput
from p2prl.founder_code.calling import RewardFunctions
from p2prl.founder_code.messages import Setup

SETUP = Setup(str(Path(__file__).parent), "", "", (), False, "/none", (), (), (), (), False, 0, group_size=4)


def caller(function, **changes):
    return RewardFunctions({"f": function}, replace(SETUP, **changes), ())


def score(functions, texts, environments=(), **fields):
    """Each character of `texts` is a completion."""
    group = RewardInput(({"role": "user", "content": "?"},), "{}", tuple(texts), ((1,),) * len(texts), **fields)
    values, errors = functions.score(group, environments)
    return [value for (value,) in values], errors


def number(completions):
    assert len(completions) == 4
    return list(map(int, completions))


def rank(completions):
    keys = [int(text) if text.isdigit() else None for text in completions]
    return [1 + sorted(keys).index(key) for key in keys]


@pytest.mark.parametrize(
    ("texts", "calls"),
    [("12345678", ["1234", "5678"]), ("123456", ["1234", "5612"]), ("7", ["7777"])],
)
def test_every_call_has_one_whole_group(texts, calls):
    seen = []

    def record(completions, environments):
        seen.append("".join(completions))
        return environments

    numbers = list(map(int, texts))
    assert score(caller(record), texts, numbers)[0] == numbers
    assert seen == calls


@pytest.mark.parametrize("broken", ["1x23", "5x55", "xx5x", "xxxx"])
def test_a_ranking_that_raises_costs_its_own_group_alone(broken):
    values, errors = score(caller(rank), "4321" + broken)
    assert values == [4, 3, 2, 1, None, None, None, None]
    assert all("TypeError" in error for error in errors[4:])


def test_a_function_may_have_annotations_whose_names_only_a_type_checker_imports():
    def length(completions: NotImported):  # noqa: F821
        return list(map(len, completions))

    assert score(caller(length), "1234")[0] == [1, 1, 1, 1]


def test_a_function_that_does_not_compare_loses_only_the_odd_completion():
    functions = caller(number)
    assert score(functions, "00x0")[0] == [0, 0, None, 0]
    values, errors = score(functions, "1x23")
    assert values == [1, None, 2, 3]
    assert ["ValueError" in error for error in errors] == [False, True, False, False]
    assert score(functions, "x555")[0] == [None, 5, 5, 5]


def test_a_schedule_gets_the_epoch_and_a_remedy_where_it_lacks_something():
    def by_epoch(trainer_state):
        return [trainer_state.epoch] * 4

    def by_share(trainer_state):
        return [trainer_state.global_step / trainer_state.max_steps] * 4

    assert score(caller(by_epoch, groups_per_step=10), "1234", step=6, num_rows=40)[0] == [1.5] * 4
    assert "learner.last_version" in score(caller(by_share), "1234")[1][0]


@pytest.mark.parametrize(
    ("max_steps", "num_rows", "epoch", "num_epochs"),
    [(8, 29, 1, 1), (8, 16, 2, 2), (6, 16, 1.5, 2), (0, 16, 0, 0), (8, 0, None, 0)],
)
def test_a_schedule_ends_at_the_number_of_epochs(max_steps, num_rows, epoch, num_epochs):
    def epochs(trainer_state):
        return [trainer_state.epoch, trainer_state.num_train_epochs] * 2

    functions = caller(epochs, groups_per_step=4, max_steps=max_steps)
    assert score(functions, "12", step=max_steps, num_rows=num_rows)[0] == [epoch, num_epochs]
