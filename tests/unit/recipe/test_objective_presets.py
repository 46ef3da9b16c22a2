"""Which objective a new recipe gets."""

import pytest

from p2prl.models.shape import SMOLLM2
from p2prl.operations.defaults.facts import Facts, KnownShape
from p2prl.operations.defaults.resolve import resolve
from p2prl.operations.defaults.training_rules import keys_selecting_objective, objective_preset
from p2prl.operations.defaults.typical_recipe import with_presets
from p2prl.operations.document import editable_copy, recipe_of, set_needs
from p2prl.recipe import find
from p2prl.recipe.presets import HUB_OBJECTIVE, REVISION_1_OBJECTIVE, REVISION_3_OBJECTIVE, TINY_OBJECTIVE


def resolved(source, settings):
    starter, document = editable_copy(find("addition"))
    return resolve(
        document, starter, settings, Facts(lookups=KnownShape(SMOLLM2), label="", source=source, is_from_starter=True)
    )


@pytest.mark.parametrize(
    ("source", "settings", "objective", "screening"),
    [
        ("builtin:addition", {}, TINY_OBJECTIVE, 4),
        ("hf:owner/model", {}, HUB_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.options.explore": 0}, HUB_OBJECTIVE, 1),
        ("hf:owner/model", {"revision": 3}, REVISION_3_OBJECTIVE, 1),
        ("hf:owner/model", {"revision": 1}, REVISION_1_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.name": "gepo_regress"}, REVISION_1_OBJECTIVE, 1),
        ("folder:model", {"objective.options": {"beta": 2.0}}, HUB_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.name": "gepo_vcpo"}, TINY_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.clip": 0.1}, TINY_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.options": {"kl": 0.005}}, TINY_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.options.clip_high": 0.3}, TINY_OBJECTIVE, 1),
        ("hf:owner/model", {"objective.name": "grpo"}, None, 1),
    ],
)
def test_the_preset_suits_the_model_and_the_settings(source, settings, objective, screening):
    draft = resolved(source, settings)
    assert (objective_preset(draft), draft.recipe.learner.screening) == (objective, screening)
    assert draft.recipe.objective.name == (objective or {"name": "grpo"})["name"]
    is_silent_choice = objective is TINY_OBJECTIVE and source != "builtin:addition" and "objective.name" not in settings
    assert bool(keys_selecting_objective(source, settings)) == is_silent_choice


@pytest.mark.parametrize(("revision", "compute"), [(1, "float32"), (2, "auto")])
def test_only_a_committee_of_revision_1_keeps_float32(revision, compute):
    settings = {"learner.committee": 4, "revision": revision}
    assert resolved("hf:a/b", settings).recipe.learner.compute == compute


def test_a_shipped_recipe_has_the_presets_for_real_models(monkeypatch):
    monkeypatch.setattr("p2prl.recipe.REVISION", 4)  # so that later defaults don't count
    starter, document = editable_copy(find("smollm2-chain-sum"))
    document = with_presets(document, starter)
    del document["revision"]  # which would change the id of the shipped swarm
    document["objective"]["name"] = "gepo_regress"  # likewise
    del document["objective"]["step_unsolved"]
    document["objective"]["options"]["beta"] = 1.0
    document["learner"]["surplus"] = 32
    set_needs(document, "a copy")
    assert recipe_of(document, "a copy").swarm_id == find("smollm2-sums")[0].swarm_id
