from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.environments.isolation.limits import RewardFailed
from p2prl.environments.messages import ScoringItem
from p2prl.environments.mixture import Mixture, own_index
from p2prl.environments.protocol import HELD_OUT_FROM, SET_SIZE, SETS_FROM
from p2prl.environments.scorer import Scorer
from p2prl.recipe import sections
from tests.unit.environments.test_scorer import CodePoints


class Named:
    """Has its name and the index in its prompts."""

    def __init__(self, name: str, version: str = "tasks==1", num_prompts: int | None = None) -> None:
        self.name, self.version, self.num_prompts = name, version, num_prompts

    def prompt(self, index: int) -> str:
        return f"{self.name} {index}"

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        if answer == "raise":
            raise LookupError("broken")
        return float(answer == str(index)), "said"


def mixture(*weights: float) -> Mixture:
    return Mixture([Named(f"m{place}") for place in range(len(weights))], weights)


def test_a_mixture_has_the_name_that_recipes_give_it() -> None:
    assert Mixture.name == sections.MIXTURE


def test_members_come_by_weight() -> None:
    mixed = mixture(1.0, 3.0, 0.5)
    drawn = Counter(mixed.member(index).name for index in range(9000))
    assert 1850 < drawn["m0"] < 2150
    assert 5800 < drawn["m1"] < 6200
    assert 900 < drawn["m2"] < 1100


def test_the_choice_of_members_never_changes() -> None:
    """Nodes with another rule would refuse each other's groups."""
    drawn = "".join(mixture(1.0, 1.0, 2.0).member(index).name[1] for index in (*range(12), HELD_OUT_FROM))
    assert drawn == "2121122202222"


@given(st.integers(0, 2**53), st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=8))
def test_an_index_always_has_the_same_member(index: int, weights: list[float]) -> None:
    mixed = mixture(*weights)
    first = mixed.prompt(index)
    mixed.prompt(index + 1)
    assert mixed.prompt(index) == first


@given(st.integers(0, 2**50), st.integers(1, 1000))
def test_a_finite_member_wraps_training_indices_and_places_held_out_ones(index: int, count: int) -> None:
    own = own_index(Named("m", num_prompts=count), index)
    assert own == index if index >= HELD_OUT_FROM else 0 <= own < count


def test_sets_have_held_out_prompts_of_their_own() -> None:
    mixed = Mixture([Named("trained")], [1.0], [Named("first"), Named("second")])
    assert mixed.prompt(SETS_FROM + 7) == f"first {HELD_OUT_FROM + 7}"
    assert mixed.reward(SETS_FROM + SET_SIZE + 7, str(HELD_OUT_FROM + 7)) == (1.0, "said")
    assert mixed.prompt(SETS_FROM + SET_SIZE) == f"second {HELD_OUT_FROM}"
    assert mixed.prompt(HELD_OUT_FROM) == f"trained {HELD_OUT_FROM}" and mixed.prompt(3) == "trained 3"


def test_versions_are_joined_and_a_long_list_is_hashed() -> None:
    two = Mixture([Named("a", "x==2"), Named("b", "x==1"), Named("c", "x==2")], [1, 1, 1])
    assert two.version == "x==1+x==2"
    many = Mixture([Named("a", f"a-long-package-name-{number}==1") for number in range(9)], [1.0] * 9)
    assert len(many.version) <= 128 and many.version.startswith("mixture==")


@pytest.mark.parametrize(("answer", "reward", "detail"), [("7", 1.0, "said"), ("raise", 0.0, "broken")])
def test_each_reward_names_the_member(answer: str, reward: float, detail: str) -> None:
    mixed = Mixture([Named("m0"), Named("m1")], [1.0, 1.0])
    name = mixed.member(7).name

    def guard(work):
        try:
            return work()
        except LookupError as error:
            raise RewardFailed(str(error)) from error

    ids = tuple(map(ord, answer))
    judged = Scorer(mixed, CodePoints(), guard).check(ScoringItem(7, tuple(map(ord, f"{name} 7")), (ids,)))
    assert judged.prompt_ok
    assert judged.rewards == (reward,)
    assert judged.details[0].startswith(f"{name}: ") and detail in judged.details[0]
