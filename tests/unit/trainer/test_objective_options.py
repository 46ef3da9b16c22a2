"""Every objective trains from a recipe; an unusable section is refused before the first step."""

import pytest
import torch

from p2prl.errors import ConfigError
from p2prl.objectives.registry import BUILT_IN
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ObjectiveSection
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import merge
from p2prl.trainer.objective_options import check_objective, recipe_objective
from p2prl.trainer.step import apply_gradient, compute_gradient

# The proximal policy that an objective can't do without, and options of each kind.
PROX = {"decoupled_ppo": "recompute", "m2po": "recompute"}
OPTIONS = {
    "gepo": {"clip": "none", "age_band": True},
    "vcpo": {"cap": 4, "length_norm": False, "leave_one_out": True},
    "gepo_vcpo": {"leave_one_out": True, "age_band": "True"},
    "a3po": {"cap_mode": "clamp", "dual_clip": 3.0},
    "gspo": {"clip_low": 0.2, "clip_high": 0.2},
    "dapo": {"clip_high": 0.28},
    "dppo": {"divergence": "kl"},
}


def with_objective(recipe: Recipe, **section) -> Recipe:
    return recipe.model_copy(update={"objective": ObjectiveSection.model_validate(section)})


@pytest.mark.parametrize("name", sorted(BUILT_IN))
def test_every_objective_trains_from_a_recipe(policy, recipe, tools, name: str) -> None:
    section = {"name": name, "prox": PROX.get(name, "none"), "options": OPTIONS.get(name, {})}
    changed = with_objective(recipe, **section)
    check_objective(changed)
    step = tools.make_step(policy, 4, 8, age=1)
    source = torch.Generator().manual_seed(0)
    with torch.no_grad():  # the policy has moved since
        for parameter in policy.module.parameters():
            parameter.add_(torch.randn(parameter.shape, generator=source) * 0.003)
    part = merge([compute_gradient(policy, collate(step, 64), changed)])
    done = apply_gradient(policy, part, changed, 1.0)
    assert done.skipped == ""
    assert done.metrics["grad_norm"] > 0
    assert 0 < done.metrics["ess_ratio_weights"] <= 1


def options(recipe: Recipe, **section) -> dict:
    return recipe_objective(with_objective(recipe, **section)).options


def test_options_come_before_the_recipes_own_keys(recipe) -> None:
    given = options(recipe, name="gepo_vcpo", options={"clip": "none", "baseline": "min_variance"})
    assert (given["clip"], given["baseline"]) == (None, "min_variance")
    assert options(recipe, name="gepo_vcpo", clip=0.3)["clip"] == 0.3
    given = options(recipe, name="a3po", options={"cap": 3})
    assert (given["clip"], given["cap"]) == (0.2, 3)


def test_the_maximum_length_is_that_of_sampling(recipe) -> None:
    assert options(recipe, name="dr_grpo")["max_length"] == recipe.sampling.max_new_tokens
    assert options(recipe, name="dr_grpo", options={"max_length": 32})["max_length"] == 32


@pytest.mark.parametrize(
    ("section", "says"),
    [
        ({"name": "gepo_vpco"}, "did you mean 'gepo_vcpo'"),
        ({"name": "a3po", "options": {"cpa": 5.0}}, "did you mean 'cap'"),
        ({"name": "a3po", "options": {"cap": -1.0}}, "cap is -1"),
        ({"name": "a3po", "options": {"cap": "five"}}, "can't use the options"),
        ({"name": "gepo_explore", "options": {"explore": "none"}}, "explore is None; .* 0 to turn its term off"),
        ({"name": "gepo_explore", "options": {"explore": "off"}}, "explore is 'off'; .* 0 to turn its term off"),
        ({"name": "gepo_explore", "options": {"explore": -1}}, "explore is -1; .* 0 to turn its term off"),
        ({"name": "gepo", "options": {"kl": -1}}, "kl is -1; .* 0 to turn its term off"),
        (
            {"name": "gepo_token", "options": {"min_spread": "none"}},
            "options {'min_spread': 'none'}: .* leave them out",
        ),
        ({"name": "vcpo", "options": {"length_norm": "False"}}, "length_norm is the text 'False'; write true or false"),
        ({"name": "a3po", "options": {"cap_mode": "clap"}}, "did you mean 'clamp'"),
        ({"name": "a3po", "options": {"dual_clip": 0.5}}, "dual_clip"),
        ({"name": "decoupled_ppo"}, "objective.prox = 'recompute'"),
        ({"name": "m2po"}, "objective.prox = 'recompute'"),
        ({"name": "m2po", "prox": "a3po"}, "objective.prox = 'recompute'"),
    ],
)
def test_an_unusable_section_is_refused(recipe, section: dict, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        check_objective(with_objective(recipe, **section))


@pytest.mark.parametrize("name", sorted(name for name, each in BUILT_IN.items() if each.options))
def test_a_wrong_value_of_any_option_gives_an_error_and_no_traceback(recipe, name: str) -> None:
    def refusal(option, value):
        try:
            check_objective(with_objective(recipe, name=name, prox="recompute", options={option: value}))
        except ConfigError as error:
            return str(error)

    for option in BUILT_IN[name].options:
        assert option in refusal(option, "off")
        for value in ("none", -1, 1e308):  # Some options take these, but none may raise another error.
            refusal(option, value)
