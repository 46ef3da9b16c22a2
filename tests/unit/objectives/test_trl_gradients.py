"""A translated config has the gradient of TRL's own trainer, on the same stale batch with TRL's own advantages."""

import pytest
import torch

from p2prl.api.process import toml_value
from p2prl.objectives.batch import Batch
from p2prl.operations.defaults.trl_config import read_config
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.step import _summed_loss

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
REWARDS = [0.0, 1.0, 0.25, 1.0, 0.5, 0.5, 0.75, 0.5, 1.0, 1.0, 1.0, 1.0, 0.0, 0.0, 1.0, 0.0]
BATCH = {"per_device_train_batch_size": len(REWARDS), "num_generations": 4, "max_completion_length": 6}
CLIPPED = ("grpo", "dr_grpo", "dapo", "bnpo")
CONFIGS = [
    *({"loss_type": name} for name in ("grpo", "dr_grpo", "bnpo", "cispo", "vespo")),
    *({"loss_type": name, "importance_sampling_level": "sequence"} for name in (*CLIPPED, "cispo", "vespo")),
    *({"loss_type": name, "epsilon": 0.1, "epsilon_high": 0.28, "scale_rewards": False} for name in CLIPPED),
    {"loss_type": "cispo", "epsilon_high": 1.5, "scale_rewards": "none"},
    {"loss_type": "vespo", "vespo_k_pos": 1.0, "vespo_lambda_neg": 0.5, "scale_rewards": "none"},
    {"loss_type": "grpo", "beta": 0.1},
    {"epsilon_high": 0.28, "beta": 0.1},
]


def trainer_of(config, folder):
    import datasets
    import tokenizers
    import transformers
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(".abcd_")}, "a"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token=".", pad_token="_")
    torch.manual_seed(0)
    shape = transformers.GPT2Config(vocab_size=6, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(shape).save_pretrained(folder)
    arguments = trl.GRPOConfig(str(folder), use_cpu=True, bf16=False, report_to="none", **config)
    rows = datasets.Dataset.from_list([{"prompt": "a"}] * 4)
    return trl.GRPOTrainer(str(folder), lambda **_: REWARDS, arguments, rows, processing_class=tokenizer)


@pytest.mark.parametrize("config", CONFIGS, ids=lambda config: "-".join(map(str, config.values())))
def test_the_gradient_is_that_of_trl(tmp_path, config):
    trainer = trainer_of(BATCH | config, tmp_path / "model")
    trainer.model.train()
    trainer.current_gradient_accumulation_steps = 1
    trainer._get_per_token_logps_and_entropies = lambda *_, **__: (None, None, None)
    inputs = trainer._generate_and_score_completions([{"prompt": "a"} for _ in REWARDS])
    mask = inputs["completion_mask"].bool()
    sampled, base = torch.rand(2, *mask.shape) - 3
    drift = 0.6 * torch.randn(mask.shape)
    logp = (sampled + (drift.clamp(max=0.69) if "beta" in config else drift)).requires_grad_()
    trainer._get_per_token_logps_and_entropies = lambda *_, **__: (logp, torch.ones(mask.shape), None)
    loss = trainer._compute_loss(trainer.model, inputs | {"old_per_token_logps": sampled, "ref_per_token_logps": base})
    (theirs,) = torch.autograd.grad(loss, logp)
    assert theirs.any() and len(mask.sum(1).unique()) > 2

    batch = Batch(
        torch.arange(len(mask)) // 4, mask, sampled, torch.tensor(REWARDS), mask.long(), base_logp=base
    ).prepare()
    for form in (BATCH | config, trainer.args):
        values = toml_value(read_config(form)) | {"max_steps": 5}
        request = RecipeRequest(name="a", path=tmp_path / "a.toml", trl_config=values, is_draft=True)
        recipe = new_recipe(Home.locate(tmp_path), request, Reporter()).recipe
        objective = recipe_objective(recipe)
        summed, _ = _summed_loss(objective, recipe.objective, batch, logp)
        (ours,) = torch.autograd.grad(
            summed / (batch.num_answers if objective.per == "answer" else batch.num_tokens), logp
        )
        torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-7)
