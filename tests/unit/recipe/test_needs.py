"""A new key needs only its field: it changes no swarm id, and a recipe that uses it names the release."""

import json
import tomllib

import pytest

from p2prl import recipe as recipes
from p2prl.recipe.needs import oldest_release
from p2prl.recipe.released_keys import KEYS_OF_0_1, KEYS_OF_0_2, KEYS_OF_0_3
from p2prl.recipe.sections import LearnerSection, LoraSection, RewardSection
from tests.architecture.signatures import RELEASES

TEXT = f'name = "a"\nmodel = {{ source = "builtin:addition", hash = "{"0" * 64}" }}\nenvironment.name = "addition"\n'
REWARD = f'reward.file = "r.py"\nreward.hash = "{"1" * 64}"\nreward.functions = ["f"]\n'


class LaterLora(LoraSection):
    added: int = 0


class LaterLearner(LearnerSection):
    lora: LaterLora = LaterLora()
    added: int = 0


class LaterReward(RewardSection):
    added: int = 0


class LaterRecipe(recipes.Recipe):
    learner: LaterLearner = LaterLearner()
    reward: LaterReward = LaterReward()
    section: LaterLora = LaterLora()


@pytest.mark.parametrize("schema", [1, 4, 5])
@pytest.mark.parametrize("key", ["learner.added", "learner.lora.added", "reward.added", "section.added"])
def test_a_new_key_counts_only_where_it_is_used(schema, key):
    text = f"schema = {schema}\n{TEXT}{REWARD}"
    without = LaterRecipe.model_validate(tomllib.loads(text))
    using = LaterRecipe.model_validate(tomllib.loads(f"{text}{key} = 1"))
    assert recipes.parse(text, "a").swarm_id == without.swarm_id != using.swarm_id
    assert (oldest_release(without), oldest_release(using)) == ("0.3.0", "0.9.0")


@pytest.mark.parametrize(
    ("line", "release"),
    [
        ("learner.versions = 9", ""),
        ("learner.screening = 1", "0.3.0"),
        ('learner.compute = "auto"', "0.3.0"),
        ("environment.params.revision = 2", "0.3.0"),
        ("environment.params.revision = 3", "0.4.0"),
        ('objective.name = "gepo_regress"', "0.4.0"),
        ("learner.checkpoint_every = 0", "0.5.0"),
        ("learner.steady = true", "0.5.0"),
        ("revision = 2", "0.6.0"),
        ("revision = 3", "0.7.0"),
        ("revision = 4", "0.8.0"),
        ("revision = 5", "0.9.0"),
        ("attempt = 2", "0.7.0"),
        ("eval.completions = 1", "0.8.0"),
        ('needs = "0.4.0"\nlearner.screening = 2', "0.4.0"),
    ],
)
def test_the_release_follows_from_keys_and_values(line, release):
    assert oldest_release(recipes.parse(TEXT + line, "a")) == release


def test_the_frozen_keys_are_the_released_ones():
    released = json.loads((RELEASES / "surface-0.3.0.json").read_text())["recipe"]
    assert sorted([*KEYS_OF_0_1, *KEYS_OF_0_2, *KEYS_OF_0_3]) == released
