"""How many fresh answers the recipes' `clip` clips: their GEPO weight is not 1."""

from typing import Any

import torch

from benchmarks.recipes import plain_recipe
from p2prl.objectives import Batch, find_objective

GROUPS, ANSWERS = 400, 8


def clipped_when_fresh(**options: Any) -> float:
    """Share of answers without a gradient, their mean log-probs spread as SmolLM2's are at version 0: -1.9 +- 0.8."""
    source = torch.Generator().manual_seed(7)
    number = GROUPS * ANSWERS
    logp = (0.8 * torch.randn(number, 1, generator=source) - 1.9).clamp(max=-0.1)
    batch = Batch(
        group=torch.arange(GROUPS).repeat_interleave(ANSWERS),
        mask=torch.ones(number, 1, dtype=torch.bool),
        behavior_logp=logp,
        reward=(torch.rand(number, generator=source) < 0.2).float(),
        age=torch.zeros(number, 1, dtype=torch.long),
    ).prepare()
    return find_objective("gepo_vcpo")(batch, logp, baseline="mean", **options)[1]["clip_fraction_fresh"]


def test_a_narrow_clip_takes_the_gradient_of_fresh_answers_and_the_smollm2_recipe_does_not() -> None:
    section = plain_recipe("smollm2-chain-sum")[0].objective
    assert clipped_when_fresh(clip=section.clip, **section.options) < 0.02
    assert clipped_when_fresh(clip=0.2) > 0.25
