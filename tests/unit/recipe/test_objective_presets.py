"""Which objective a new recipe gets."""

import pytest

from p2prl.core.lineage import changes
from p2prl.models.shape import MODELS, SMOLLM2
from p2prl.operations.defaults.facts import Facts, KnownShape
from p2prl.operations.defaults.resolve import resolve
from p2prl.operations.defaults.starters import fresh_document
from p2prl.operations.defaults.training_rules import keys_selecting_objective, objective_preset
from p2prl.operations.defaults.typical_recipe import typical_draft
from p2prl.operations.document import recipe_of
from p2prl.recipe import available, find
from p2prl.recipe.presets import HUB_OBJECTIVE, STARTERS, TINY_OBJECTIVE, TOKEN_OBJECTIVE


def resolved(source, settings):
    document = fresh_document("addition")
    facts = Facts(lookups=KnownShape(SMOLLM2), label="", source=source, is_fresh=True)
    return resolve(document, recipe_of(document, ""), settings, facts)


@pytest.mark.parametrize(
    ("source", "settings", "objective"),
    [
        ("builtin:addition", {}, TINY_OBJECTIVE),
        ("hf:owner/model", {}, HUB_OBJECTIVE),
        ("hf:owner/model", {"objective.options.explore": 0}, HUB_OBJECTIVE),
        ("hf:owner/model", {"objective.name": "gepo_token"}, TOKEN_OBJECTIVE),
        ("folder:model", {"objective.options": {"beta": 2.0}}, HUB_OBJECTIVE),
        ("hf:owner/model", {"objective.name": "gepo_vcpo"}, TINY_OBJECTIVE),
        ("hf:owner/model", {"objective.clip": 0.1}, TINY_OBJECTIVE),
        ("hf:owner/model", {"objective.options": {"kl": 0.005}}, TINY_OBJECTIVE),
        ("hf:owner/model", {"objective.options.clip_high": 0.3}, TINY_OBJECTIVE),
        ("hf:owner/model", {"objective.name": "grpo"}, None),
    ],
)
def test_the_preset_suits_the_model_and_the_settings(source, settings, objective):
    draft = resolved(source, settings)
    assert objective_preset(draft) == objective
    assert draft.recipe.objective.name == (objective or {"name": "grpo"})["name"]
    is_silent_choice = objective is TINY_OBJECTIVE and source != "builtin:addition" and "objective.name" not in settings
    assert bool(keys_selecting_objective(source, settings)) == is_silent_choice


@pytest.mark.parametrize("name", STARTERS)
def test_a_shipped_starter_has_todays_defaults_and_its_own_id(name):
    """With the id of a founder's recipe, it would lend that one its name, or go on with that one's run."""
    shipped = find(name)[0]
    new = typical_draft(name, MODELS["Qwen3 1.7B"] if name == "qwen-five-tasks" else SMOLLM2, {}).recipe
    # The size of micro-batches changes no result, and is not worth a starter's id.
    assert [
        each for each in changes(shipped, new) if not each.startswith(("eval.", "learner.micro_batch_tokens"))
    ] == []
    assert shipped.swarm_id != new.swarm_id


@pytest.mark.parametrize("name", available())
def test_a_shipped_recipe_has_todays_rules_and_an_owner(name):
    recipe = find(name)[0]
    assert not recipe.is_outdated and recipe.invite_only
