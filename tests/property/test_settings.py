"""Every key of a recipe is applied or refused, and means the same however it is nested."""

import random
from functools import reduce
from operator import getitem

import pytest

from p2prl.api.process import toml_value
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import defaults, dotted, without_none
from p2prl.operations.successor import ContinueRequest
from p2prl.recipe import Recipe
from p2prl.recipe.outdated import UNUSED_KEYS
from p2prl.runtime.paths import Home

VALUES = {
    "environment.mix": [{"name": "addition", "version": "", "params": {}, "weight": 2.0}],
    "environment.params.digits": 3,
    "model.template_options.enable_thinking": False,
    "objective.options.near": 0.1,
    "objective.name": "dapo",
    "learner.training": "lora",
    "learner.optimiser": "adamw",
    "learner.betas": [0.5, 0.6],
}


def other_value(default, rng):
    if isinstance(default, bool):
        return not default
    if isinstance(default, int | float):
        return default + rng.randint(1, 2) if isinstance(default, int) else rng.uniform(0.1, 0.4)
    return ["q_proj"] if isinstance(default, tuple) else (isinstance(default, str) and default) or "text"


def nested(key, value, rng):
    first, *rest = key.split(".")
    if len(rest) == 2 and key.startswith("learner") and rng.random() < 0.5:
        return {first: {".".join(rest): value}}
    return {first: nested(".".join(rest), value, rng) if rest else value}


def draft(folder, settings):
    request = RecipeRequest(name="mine", path=folder / "mine.toml", settings=settings, is_draft=True)
    try:
        return new_recipe(Home.locate(folder), request, Reporter()).recipe
    except ConfigError as error:
        return str(error)


@pytest.mark.slow
@pytest.mark.usefixtures("prepare_in_process")
def test_every_key_is_applied_or_refused_in_both_forms(tmp_path):
    rng = random.Random(0)
    values = {key: other_value(default, rng) for key, default in defaults(Recipe) if key not in UNUSED_KEYS} | VALUES
    num_applied = 0
    for key, value in values.items():
        settings = nested(key, value, rng)
        recipe = draft(tmp_path, settings)
        assert recipe == draft(tmp_path, {key: value}), key
        assert ContinueRequest(settings=settings).settings == {key: value}
        if isinstance(recipe, Recipe):
            assert reduce(getitem, key.split("."), recipe.model_dump(mode="json", by_alias=True)) == value, key
            num_applied += 1
    assert num_applied > len(values) / 2


def test_the_settings_of_a_node_may_be_nested_too():
    for key, value in defaults(NodeConfig):
        assert dotted(nested(key, value, random.Random(0)), NodeConfig) == {key: value}


def test_an_empty_value_is_empty_or_refused(tmp_path):
    settings = {"environment": {"system": None}, "sampling.stop": None, "eval": None, "objective.clip": None}
    assert draft(tmp_path, toml_value(without_none(settings))) == draft(tmp_path, {"objective.clip": "none"})
    for key in ("learner.learning_rate", "model.template_options.enable_thinking"):
        with pytest.raises(ConfigError, match=key):
            without_none({key: None})


def test_two_values_for_one_key_are_refused(tmp_path):
    assert "eval.every is set twice" in draft(tmp_path, {"eval": {"every": 1}, "eval.every": 2})
