"""An objective of an installed package gets score norms because it asks for them."""

from pathlib import Path

import pytest
import torch

from p2prl.recipe.sections import ObjectiveSection
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import token_logprobs
from p2prl.trainer.objective_options import check_objective
from p2prl.trainer.step import apply_gradient, compute_gradient

SOURCE = """
import torch
from p2prl.objectives import objective
from p2prl.objectives.objective import completion_mean, token_mean

@objective(per="answer", score_norms=lambda options: options["scale"] > 0)
def whole_answers(batch, logp, *, scale: float = 1.0):
    norms = torch.ones_like(batch.reward) if batch.score_norm is None else 1 + scale * batch.score_norm
    return -completion_mean(batch, (logp * batch.mask).sum(1) * batch.advantage / norms), {"seen": float(norms.max())}

@objective(per="token", score_norms=True)
def late_tokens(batch, logp):
    norms = torch.ones_like(batch.reward) if batch.score_norm is None else 1 + batch.score_norm
    place = torch.arange(logp.shape[1], device=logp.device)
    return -token_mean(batch, logp * place * (batch.advantage / norms)[:, None]), {}
"""


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A package as pip installs it."""
    facts = tmp_path / "site" / "outside-1.0.dist-info"
    facts.mkdir(parents=True)
    (facts / "METADATA").write_text("Metadata-Version: 2.1\nName: outside\nVersion: 1.0\n")
    names = "whole_answers = outside_objectives:whole_answers\nlate_tokens = outside_objectives:late_tokens\n"
    (facts / "entry_points.txt").write_text(f"[p2prl.objectives]\n{names}")
    (tmp_path / "site" / "outside_objectives.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path / "site")


@pytest.mark.slow
@pytest.mark.usefixtures("package")
@pytest.mark.parametrize("name", ["whole_answers", "late_tokens"])
@pytest.mark.parametrize("budget", [65536, 100, 64])
def test_it_takes_a_step_with_the_gradient_of_its_loss(policy, recipe, tools, name: str, budget: int) -> None:
    learner = recipe.learner.model_copy(update={"micro_batch_tokens": budget})
    recipe = recipe.model_copy(update={"objective": ObjectiveSection(name=name), "learner": learner})
    check_objective(recipe)
    rows = collate(tools.make_step(policy, 3, 5), 64)
    part = compute_gradient(policy, rows, recipe)

    logp = token_logprobs(policy, rows, rows.batch, torch.arange(len(rows.ids))).logp
    parameters = list(policy.module.parameters())
    norms = [
        sum(value.square().sum() for value in torch.autograd.grad(row.sum(), parameters, retain_graph=True)) ** 0.5
        for row in logp
    ]
    weight = -rows.batch.advantage / (1 + torch.stack(norms))
    place = torch.arange(logp.shape[1]) if name == "late_tokens" else torch.ones(logp.shape[1])
    wanted = torch.autograd.grad((logp * weight[:, None] * place).sum(), parameters)
    for mine, theirs in zip(part.gradient, wanted, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-3, atol=1e-5)

    done = apply_gradient(policy, part, recipe, 1.0)
    assert done.skipped == "" and done.metrics["grad_norm"] > 0
    if name == "whole_answers":
        assert done.metrics["seen"] > 1
