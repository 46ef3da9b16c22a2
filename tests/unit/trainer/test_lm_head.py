"""Log-probs in slices are those of whole logits, and so are their gradients and the norms of each answer's."""

from pathlib import Path

import pytest
import torch
import transformers
from huggingface_hub import constants

from benchmarks.recipes import plain_recipe
from benchmarks.speed import step_run
from benchmarks.speed.step import Plan
from p2prl.models.load import load_module
from p2prl.trainer.collate import collate
from p2prl.trainer.model import lm_head as heads
from p2prl.trainer.model.layers import narrow
from p2prl.trainer.model.lm_head import LmHead, Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.model.score_norms import ScoreNorms
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.step import apply_gradient, compute_gradient

VOCABULARY = 61
SHAPE = {
    "hidden_size": 24,
    "intermediate_size": 40,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 64,
}
GEMMA = {"head_dim": 6, "query_pre_attn_scalar": 6, "pad_token_id": 0, "final_logit_softcapping": 0.7}
KINDS = {
    "tied": ("llama", {"tie_word_embeddings": True}),
    "untied": ("llama", {}),
    "capped": ("gemma2", GEMMA),
    "scaled": ("granite", {"logits_scaling": 3.0}),
}


def make(kind: str = "tied") -> torch.nn.Module:
    torch.manual_seed(5)
    family, settings = KINDS[kind]
    config = transformers.AutoConfig.for_model(family, **SHAPE, **settings)
    module = transformers.AutoModelForCausalLM.from_config(config).eval()
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.1).copy_(parameter.bfloat16())
    return module


def draw() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Ids [5, 12] with repeats, and the rows and positions of answers of 11, 4, 0, 7 and 1 tokens."""
    ids = torch.randint(0, 9, (5, 12), generator=torch.Generator().manual_seed(2))
    places = [(row, position) for row, length in enumerate((11, 4, 0, 7, 1)) for position in range(1, 1 + length)]
    row, position = torch.tensor(places).T
    return ids, row, position


def sliced(module: torch.nn.Module, head: LmHead) -> torch.Tensor:
    """Log-probs [5, 12], each answer with a temperature of its own."""
    ids, row, position = draw()
    with head.cut():
        states = module(input_ids=ids, use_cache=False).logits[row, position - 1]
    logp, entropy = head.logprobs(states, Tokens(ids[row, position], 0.5 + 0.2 * row, row, len(ids)))
    assert not entropy.requires_grad and (entropy > 0).all()
    return torch.zeros(ids.shape).index_put((row, position), logp)


def whole(module: torch.nn.Module) -> torch.Tensor:
    ids, row, position = draw()
    logits = module(input_ids=ids, use_cache=False).logits[row, position - 1] / (0.5 + 0.2 * row)[:, None]
    logp = torch.log_softmax(logits, -1).gather(1, ids[row, position, None])[:, 0]
    return torch.zeros(ids.shape).index_put((row, position), logp)


@pytest.mark.parametrize("most", [1, 3 * VOCABULARY, 2**25])
@pytest.mark.parametrize("kind", KINDS)
def test_slices_change_nothing(monkeypatch: pytest.MonkeyPatch, most: int, kind: str) -> None:
    monkeypatch.setattr(heads, "MAX_LOGITS", most)
    for name in ("models.tensor_cores", "trainer.model.layers"):
        monkeypatch.setattr(f"p2prl.{name}.TILE", most)
    plain, module = make(kind), make(kind)
    narrow(module)
    head = LmHead(module)
    assert head.layer is module.lm_head and module.lm_head.weight.dtype == torch.bfloat16
    for value in module.parameters():
        value.grad_dtype = torch.float32
    weights = torch.linspace(-1.0, 2.0, 60).view(5, 12)
    logp, expected = sliced(module, head), whole(plain)
    torch.testing.assert_close(logp, expected, rtol=1e-5, atol=1e-5)
    (logp * weights).sum().backward()
    (expected * weights).sum().backward()
    for (name, mine), theirs in zip(module.named_parameters(), plain.parameters(), strict=True):
        assert mine.grad is not None and mine.grad.dtype == torch.float32, name
        torch.testing.assert_close(mine.grad, theirs.grad, rtol=1e-4, atol=1e-5, msg=name)


@pytest.mark.parametrize("most", [40, 2 * 11 * VOCABULARY, 2**25])
@pytest.mark.parametrize("kind", KINDS)
def test_norms_and_weighted_gradients_are_exact(monkeypatch: pytest.MonkeyPatch, most: int, kind: str) -> None:
    monkeypatch.setattr(heads, "MAX_LOGITS", most)
    plain, module = make(kind), make(kind)
    narrow(module)
    for value in module.parameters():
        value.grad_dtype = torch.float32
    each = [torch.autograd.grad(row.sum(), list(plain.parameters()), retain_graph=True) for row in whole(plain)]
    head = LmHead(module)
    found = ScoreNorms(module, head).run(lambda: sliced(module, head))
    assert found.fallback == ""
    norms = torch.stack([sum(value.square().sum() for value in row).sqrt() for row in each])
    torch.testing.assert_close(found.norms, norms, rtol=1e-5, atol=1e-5)
    weights = torch.tensor([1.0, -2.0, 5.0, 0.5, 3.0])
    found.gradient(weights)
    for number, (name, value) in enumerate(module.named_parameters()):
        wanted = sum(weight * row[number] for weight, row in zip(weights, each, strict=True))
        torch.testing.assert_close(value.grad, wanted, rtol=1e-4, atol=1e-4, msg=name)


def test_a_model_that_changes_its_logits_is_run_to_its_end() -> None:
    module = make()
    module.register_forward_hook(lambda _module, _inputs, output: type(output)(logits=output.logits.sin()))
    head = LmHead(module)
    assert head.layer is None
    torch.testing.assert_close(sliced(module, head), whole(module))


@pytest.mark.slow
def test_a_real_model_has_the_loss_and_gradient_of_whole_logits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SmolLM2's step, against log-probs from the float32 logits of all tokens at once, as other trainers have them."""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)  # other tests have loaded models in this process
    recipe, _ = plain_recipe("smollm2-chain-sum")
    policy = Policy.load(recipe, tmp_path)
    answers = Plan(
        recipe=recipe.name, num_groups=2, group_size=4, prompt_tokens=24, answer_tokens=16, num_rounds=1, max_s=1
    )
    rows = collate(step_run.draw(policy, answers), recipe.learner.max_age)
    part = compute_gradient(policy, rows, recipe)
    gradient = [value.clone() for value in part.gradient]
    loss = apply_gradient(policy, part, recipe, 1.0).metrics["loss"]
    names = list(policy.shapes)
    del policy

    plain = load_module(recipe.model.source, tmp_path, torch.float32)
    begin = answers.prompt_tokens - 1
    logits = plain(input_ids=rows.ids, use_cache=False).logits[:, begin:-1]
    logp = torch.log_softmax(logits, -1).gather(2, rows.ids[:, begin + 1 :, None])[..., 0]
    expected, _ = recipe_objective(recipe)(rows.batch, logp)
    assert loss == pytest.approx(expected.item(), abs=1e-5)
    expected.backward()
    values, num_answers = dict(plain.named_parameters()), len(rows.ids)
    for name, mine in zip(names, gradient, strict=True):
        theirs = values[name].grad
        assert theirs is not None
        assert torch.linalg.vector_norm(mine / num_answers - theirs) <= 1e-4 * torch.linalg.vector_norm(theirs), name
