"""A trial says whether there is something to learn, and with which settings."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl.environments.display import DecodedCompletion, DecodedGroup
from p2prl.evaluation.summary import score_of
from p2prl.operations.checks.trial import SIZES, changes, propose, signal_share, verdict_on, write_into
from p2prl.recipe import Recipe, load
from tests.successors import successor_of


def group(right: int, of: int = 16, tokens: int = 4, finish: str = "stop") -> tuple[DecodedCompletion, ...]:
    return tuple(DecodedCompletion((), float(number < right), "", tokens, finish) for number in range(of))


def judged(*groups: tuple[DecodedCompletion, ...], recipe: Recipe) -> tuple[str, dict[str, object]]:
    shares = {size: signal_share(groups, size) for size in SIZES}
    proposals = propose(recipe, groups, shares)
    assert len(proposals) == 2 and all(each.why for each in proposals)
    score = score_of(
        [DecodedGroup(index, str(index), each) for index, each in enumerate(groups)], recipe.reward.functions
    )
    return verdict_on(recipe, score, groups, shares), {key: value for key, value, _ in changes(recipe, proposals)}


def test_the_chance_that_a_smaller_group_teaches_is_exact() -> None:
    assert signal_share([group(1)], 16) == 1.0
    assert signal_share([group(1)], 4) == pytest.approx(4 / 16)  # the one right answer is among the four
    assert signal_share([group(0), group(8)], 4) == pytest.approx((1 - 2 * 70 / 1820) / 2)
    assert signal_share([group(1, of=3)], 4) == 0.0


@pytest.mark.parametrize(
    ("right", "says"),
    [(16, "take harder tasks"), (0, "take easier tasks"), (8, "It can learn from them")],
)
def test_the_verdict(right: int, says: str) -> None:
    verdict, _ = judged(*[group(right)] * 8, recipe=plain_recipe("addition")[0])
    assert says in verdict


def test_groups_stay_as_they_are_if_larger_ones_would_teach_nothing_either():
    assert judged(*[group(0, tokens=20)] * 8, recipe=plain_recipe("smollm2-chain-sum")[0])[1] == {}


def test_group_size_and_length_have_reasons() -> None:
    recipe = plain_recipe("smollm2-chain-sum")[0]
    assert judged(*[group(8)] * 8, recipe=recipe)[1] == {"sampling.max_new_tokens": 8}
    rare = [group(1, tokens=32, finish="length")] * 8
    assert judged(*rare, recipe=recipe)[1] == {"sampling.max_new_tokens": 64}, "half the groups of 8 teach: it stays"
    assert judged(*[group(0, tokens=20), group(1, tokens=20)] * 4, recipe=recipe)[1] == {"sampling.group_size": 16}


def test_proposals_go_into_the_file_and_comments_stay(tmp_path: Path) -> None:
    file = tmp_path / "sums.toml"
    file.write_text(plain_recipe("smollm2-chain-sum")[1])
    groups = [group(0), group(1)] * 4
    shares = {size: signal_share(groups, size) for size in SIZES}
    write_into(file, propose(load(file), groups, shares))
    changed = load(file)
    assert (changed.sampling.group_size, changed.sampling.max_new_tokens) == (16, 8)
    assert file.read_text().count("#") == plain_recipe("smollm2-chain-sum")[1].count("#")
    assert changes(changed, propose(changed, groups, shares)) == []


@pytest.mark.parametrize("num_tidy", [8, 16])
def test_a_format_reward_alone_is_no_success(num_tidy: int) -> None:
    recipe = successor_of(
        plain_recipe("addition")[0], reward={"file": "r.py", "hash": "0" * 64, "functions": ["tidy", "right"]}
    )
    completions = tuple(replace(each, rewards={"tidy": each.reward, "right": 0.0}) for each in group(num_tidy))
    verdict, _ = judged(*[completions] * 8, recipe=recipe)
    assert "anything from right" in verdict and "harder" not in verdict and "can learn from them" not in verdict
