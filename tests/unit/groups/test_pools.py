"""Pools, the enlarged groups that a leader before 0.7 asks for: which sizes are sampled and admitted."""

import pytest
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl.groups import admission
from p2prl.groups.difficulty import Difficulty
from p2prl.recipe import Recipe
from p2prl.records import Segment, Trajectory
from p2prl.runtime import codec
from tests import factories


def with_surplus(surplus=32, sampling=None, **learner) -> Recipe:
    values = plain_recipe("addition")[0].model_dump(by_alias=True, exclude_unset=True)
    values["learner"] |= {"surplus": surplus} | learner
    values["sampling"] |= {"group_size": 8} | (sampling or {})
    return Recipe.model_validate(values)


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
