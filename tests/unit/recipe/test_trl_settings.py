"""Every counterpart of a TRL setting can be set as the manual shows it, and TRL's names get advice."""

from functools import reduce
from operator import getitem

import numpy
import pytest

from p2prl import recipe as recipes
from p2prl.api.process import toml_value
from p2prl.cli.recipe.env import parse_params
from p2prl.errors import ConfigError
from p2prl.operations.document import editable_copy, recipe_of, set_values
from p2prl.recipe.trl_settings import COUNTERPARTS


def edited(settings, origin="addition"):
    _, document = editable_copy(recipes.find(origin))
    document["reward"] = {"file": "r.py", "hash": "1" * 64, "functions": ["f", "g"]}
    document["tools"] = {"functions": ["search"]}
    set_values(document, settings)
    return recipe_of(document, "mine")


@pytest.mark.parametrize("origin", ["addition", "addition-lora", "smollm2-chain-sum", "qwen-five-tasks"])
def test_every_listed_key_can_be_set(origin):
    settings = parse_params([each.setting for each in COUNTERPARTS if each.setting])
    values = edited(settings, origin).model_dump(mode="json")
    assert {key: reduce(getitem, key.split("."), values) for key in settings} == settings == toml_value(settings)


@pytest.mark.parametrize(("targets", "wanted"), [("all-linear", ("all-linear",)), ({"v", "q", "k"}, ("k", "q", "v"))])
def test_the_values_of_a_script_are_taken_as_they_are(targets, wanted):
    lora = edited(toml_value({"learner.lora.targets": targets, "learner.lora.rank": numpy.int64(4)})).learner.lora
    assert (lora.targets, lora.rank) == (wanted, 4)


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("objective.beta", "objective.kl_base"),
        ("max_steps", "learner.last_version"),
        ("learner.lora.dropout", "log-probs"),
        ("sampling.top_p", "importance ratios"),
        ("sampling.min_p", "importance ratios"),
    ],
)
def test_a_name_of_trl_gets_its_counterpart_or_the_reason(key, advice):
    with pytest.raises(ConfigError, match=advice):
        edited({key: 0.5})
