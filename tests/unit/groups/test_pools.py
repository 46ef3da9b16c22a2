"""Pools: what is kept and audited, which sizes are admitted, and how a small cache samples them."""

import itertools
import math
import random
from statistics import pvariance

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2prl.errors import BadRecord
from p2prl.groups import admission, pools
from p2prl.groups.difficulty import Difficulty
from p2prl.recipe import Recipe, find
from p2prl.recipe.needs import oldest_release
from p2prl.records import Segment, Trajectory
from p2prl.runtime import codec
from p2prl.trust.logprob_check import LogprobCheck, selected_log_ratio
from tests import factories


def with_surplus(surplus=32, sampling=None, **learner) -> Recipe:
    values = find("addition")[0].model_dump(by_alias=True, exclude_unset=True)
    values["learner"] |= {"surplus": surplus} | learner
    values["sampling"] |= {"group_size": 8} | (sampling or {})
    return Recipe.model_validate(values)


@given(st.lists(st.sampled_from([0.0, 0.1, 0.5, 0.9, 1.0]), min_size=5, max_size=9), st.integers(2, 4))
def test_no_other_choice_of_completions_varies_more(rewards, num):
    kept = pools.most_varied(rewards, num, range(len(rewards)))
    assert len(set(kept)) == num
    best = max(map(pvariance, itertools.combinations(rewards, num)))
    assert pvariance([rewards[index] for index in kept]) == pytest.approx(best)


def test_a_worker_cannot_tell_which_equal_rewards_are_kept_or_what_else_is_audited():
    groups = {bytes(32): factories.group(rewards=(1.0, *[0.5] * 15, *[0.0] * 16))}
    selectors = [pools.Selector(with_surplus(), bytes([secret])) for secret in range(60)]
    kept = [set(selector.to_train(groups)[bytes(32)]) for selector in selectors]
    audited = [set(selector.to_audit(groups)[bytes(32)]) for selector in selectors]
    assert all(0 in each and len(each) == 4 for each in kept)
    assert set.union(*kept) == {0, *range(16, 32)}
    assert all(few < more and len(more) == 6 for few, more in zip(kept, audited, strict=True))
    assert set.union(*audited) == set(range(32))
    assert selectors[0].to_train(groups) == pools.Selector(with_surplus(), bytes([0])).to_train(groups)


def test_plain_groups_and_the_hard_groups_of_older_recipes_are_trained_on_whole():
    plain = {bytes(32): factories.group(rewards=(1.0, 0.0) * 4)}
    hard = {bytes(32): factories.group(rewards=(1.0, 0.0) * 8)}
    older = with_surplus(1, {"by_difficulty": True, "hard_group_size": 16})
    assert pools.Selector(with_surplus(), b"").to_train(plain) == pools.Selector(older, b"").to_audit(hard) == {}


@pytest.mark.parametrize("indices", [(0, 0), (1, 0), (0, 2)])
def test_indices_from_another_learner_must_fit_their_group(indices):
    with pytest.raises(BadRecord):
        pools.only(factories.group(), indices)


@pytest.mark.parametrize(
    ("recipe", "largest", "screening"),
    [
        (with_surplus(1), 8, 1),
        (with_surplus(3), 8, 3),
        (with_surplus(32), 64, 4),
        (with_surplus(32, screening=2), 128, 2),
        (with_surplus(256), 256, 4),
        (with_surplus(256, {"max_new_tokens": 16384}), 32, 4),
    ],
)
def test_the_recipe_bounds_screening_and_pools_together(recipe, largest, screening):
    assert (max(recipe.pool_sizes), recipe.learner.max_screening) == (largest, screening)
    assert admission.max_bytes(admission.rules_of(recipe, bytes(32), (), None)) < codec.limit_of(
        type(factories.group())
    )
    assert oldest_release(recipe) == "0.5.0"


@pytest.mark.parametrize(("announced", "size"), [(0, 8), (24, 24), (64, 64), (72, 8), (20, 8), (2**53, 8)])
def test_a_leader_gets_only_sizes_that_the_recipe_allows(announced, size):
    assert Difficulty(with_surplus(), pool_size=announced).group_size(0) == size


def test_a_pool_must_have_the_size_of_its_version_and_may_begin_parts_later():
    rules = replace(factories.RULES, pool_sizes=(4, 6))
    known = factories.knowledge(group_size=lambda version, index: 4)
    late = Trajectory(factories.completion(segments=(Segment(1, 3),)), 0.0)
    versions = (factories.version(5), factories.version(6))

    def verdict(num_first, num_late):
        trajectories = (Trajectory(factories.completion(), 1.0),) * num_first + (late,) * num_late
        group = factories.group(trajectories=trajectories, versions=versions[: 1 + bool(num_late)])
        return admission.examine(group, bytes(32), group.maker, rules, known)

    assert [verdict(4, 0), verdict(2, 2)] == ["", ""]
    assert [verdict(2, 0), verdict(6, 0), verdict(5, 0)] == ["wrong_size"] * 3
    assert verdict(0, 4) == "bad_segments"  # its first version, which gives the prompt, sampled nothing


def test_the_log_prob_test_convicts_no_honest_stale_worker_and_still_a_liar():
    """Successes have risen from 2 to 50 % since the worker sampled."""
    source = random.Random(0)
    as_they_are, corrected = LogprobCheck(), LogprobCheck()
    convictions = [0, 0]
    for _ in range(2000):
        rewards = [float(source.random() < 0.02) for _ in range(64)]
        kept = pools.most_varied(rewards, 4, range(64))
        ratios = [math.log(0.5 / 0.02 if rewards[index] else 0.5 / 0.98) for index in kept]
        convictions[0] += as_they_are.is_implausible("honest", ratios)
        convictions[1] += corrected.is_implausible("honest", [selected_log_ratio(ratios, 64)])
    assert convictions[0] > 10 and convictions[1] == 0
    assert corrected.is_implausible("liar", [selected_log_ratio([30.0, 0.0, math.nan, -math.inf], 256)])
