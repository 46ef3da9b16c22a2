"""TRL's model is evaluated on its own weights, and that does not disturb its training."""

import torch
from transformers import AutoTokenizer

from benchmarks.learning.speed_up_trl import complete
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
