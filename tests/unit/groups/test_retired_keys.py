"""A stored recipe with the keys that the surplus has replaced opens and trains."""

import pytest

from benchmarks.recipes import plain_recipe
from p2prl.recipe import Recipe
from p2prl.recipe.outdated import max_groups
from p2prl.recipe.sections import EnvironmentSection, MixMember, SamplingSection
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes


def stored(**learner):
    values = plain_recipe("addition")[0].model_dump(by_alias=True, exclude_unset=True)
    return Recipe.model_validate(values | {"learner": learner})


@pytest.mark.parametrize(
    ("learner", "cap"),
    [
        ({}, 1),
        ({"surplus": 4}, 4),
        ({"screening": 8}, 8),
        ({"fill_step": True}, 8),
        ({"screening": 2, "surplus": 4}, 2),
    ],
)
def test_a_stored_recipe_keeps_its_cap(learner, cap):
    assert stored(**learner).learner.max_surplus == cap


def test_the_larger_versions_of_filled_steps_stay_valid():
    assert [max_groups(stored(groups_per_step=4, fill_step=each)) for each in (False, True)] == [4, 32]


def test_a_swarm_with_all_of_them_trains_on_plain_batches(memory_path):
    async def check(places, lives, heard):
        for life in lives:
            history = [manifest for _, manifest in life.stores.versions.history()]
            assert len(history) > 3
            assert {each.group_sizes for each in history} == {(2,) * 4}
            assert life.stores.groups.refused_here == {}

    three_nodes(
        memory_path,
        Pace(),
        Learning(groups_per_step=4, fill_step=True, screening=4, surplus=1, batch_growth=1),
        check,
        sampling=SamplingSection(group_size=2, max_new_tokens=5, by_difficulty=True, hard_group_size=4),
        environment=EnvironmentSection(mix=(MixMember(name="addition"),) * 4),
    )
