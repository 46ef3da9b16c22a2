"""TRL's model is evaluated on its own weights, and that does not disturb its training."""

import peft
import torch
from safetensors.torch import save_file
from transformers import AutoTokenizer

from benchmarks.learning.speed_up_trl import FromAdapter, complete
from p2prl.models.chat.char_tokenizer import write_char_tokenizer
from p2prl.models.load import load_module
from p2prl.recipe import find


def test_padding_changes_no_completion_and_no_random_number_is_used_up(tmp_path):
    recipe = find("addition")[0]
    write_char_tokenizer(tmp_path / "tokenizer")
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "tokenizer")
    model = load_module(recipe.model.source, tmp_path, torch.float32)
    prompts = tokenizer(["1+2=", "87+95="])["input_ids"]
    before = torch.get_rng_state()
    together = complete(model, tokenizer, prompts, recipe, is_greedy=True)
    assert together == [complete(model, tokenizer, [prompt], recipe, is_greedy=True)[0] for prompt in prompts]
    assert together[0] != together[1]
    assert torch.equal(before, torch.get_rng_state())


def test_trl_begins_with_the_adapter_of_a_version(tmp_path):
    model = load_module(find("addition")[0].model.source, tmp_path, torch.float32)
    weights = {name: each.detach().clone() for name, each in model.named_parameters() if "q_proj.weight" in name}
    pairs = {name: (torch.randn(2, each.shape[1]), torch.randn(each.shape[0], 2)) for name, each in weights.items()}
    halves = {
        f"{name}.lora_{half}": each for name, pair in pairs.items() for half, each in zip("ab", pair, strict=True)
    }
    save_file(halves, tmp_path / "version")
    adapted = peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=2, target_modules=["q_proj"]))
    FromAdapter(str(tmp_path / "version")).on_train_begin(model=adapted)
    merged = dict(adapted.merge_and_unload().named_parameters())
    assert pairs and all(torch.allclose(merged[name], weights[name] + b @ a) for name, (a, b) in pairs.items())
