"""The work that every arm of `bin/gpu-check` does, and the models that it does it with. Nothing is downloaded.

A model has Qwen3's shape and random weights. It ends a completion with the same chance after every token, so that a batch has
the long tail of a real one. The reward is a coin toss, so nearly every group has a gradient.
"""

import json
import math
import random
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock

from p2prl.recipe import Recipe
from p2prl.recipe.presets import HUB_OBJECTIVE
from p2prl.recipe.sections import ModelSection, ObjectiveSection, SamplingSection

GROUP_SIZE = 8
RANK = 4
ALPHA = 32
LEARNING_RATE = 1e-5
PAD, END = 0, 1
NUM_PROMPTS = 2000
REWARD = """import zlib


def coin(completions, **columns):
    return [float(zlib.crc32(completion.encode()) % 2) for completion in completions]
"""


class Workload(NamedTuple):
    name: str
    hidden: int
    layers: int
    inner: int
    heads: int
    kv_heads: int = 8
    head_dim: int = 128
    vocabulary: int = 151936
    is_tied: bool = True
    num_groups: int = 16  # of a step
    prompt_tokens: int = 100
    max_tokens: int = 1024
    end_chance: float = 1 / 440  # With the limit, that gives a mean length of 400.

    def prompts(self) -> list[list[int]]:
        dice = random.Random(0)
        return [dice.choices(range(END + 1, self.vocabulary), k=self.prompt_tokens) for _ in range(NUM_PROMPTS)]

    def texts(self) -> list[str]:
        return [" ".join(f"w{token}" for token in prompt) for prompt in self.prompts()]

    def write_task(self, folder: Path) -> None:
        (folder / "prompts.jsonl").write_text("".join(json.dumps({"prompt": text}) + "\n" for text in self.texts()))
        (folder / "reward.py").write_text(REWARD)

    def model(self, folder: Path) -> Path:
        """Return the model's folder in `folder`. The first arm that asks writes it."""
        path = folder / self.name
        with FileLock(folder / f"{self.name}.lock"):
            if not path.exists():
                write_model(self, folder / f"{self.name}.new").rename(path)
        return path

    def recipe(self, source: str, model_hash: bytes, **sampling: object) -> Recipe:
        """Return the settings of a new recipe, for the arms that run one process of a node."""
        from benchmarks.recipes import plain_recipe

        recipe, _ = plain_recipe("addition")
        learner = {
            "training": "lora",
            "lora": recipe.learner.lora.model_copy(update={"rank": RANK, "alpha": ALPHA}),
            "compute": "auto",
            "micro_batch_tokens": 8192,
            "learning_rate": LEARNING_RATE,
            "groups_per_step": self.num_groups,
        }
        sampling = {"group_size": GROUP_SIZE, "max_new_tokens": self.max_tokens} | sampling
        return recipe.model_copy(
            update={
                "model": ModelSection(source=source, hash=model_hash.hex()),
                "sampling": SamplingSection.model_validate(sampling),
                "objective": ObjectiveSection.model_validate(HUB_OBJECTIVE),
                "learner": recipe.learner.model_copy(update=learner),
            }
        )


TINY = Workload("tiny", 128, 2, 128, 4, 2, 32, 320, num_groups=2, prompt_tokens=20, max_tokens=12, end_chance=0.1)
WORKLOADS = {
    each.name: each
    for each in (
        Workload("0.6B", hidden=1024, layers=28, inner=3072, heads=16),
        Workload("1.7B", hidden=2048, layers=28, inner=6144, heads=16),
        Workload("4B", hidden=2560, layers=36, inner=9728, heads=32),
        Workload("8B", hidden=4096, layers=36, inner=12288, heads=32, is_tied=False),
        TINY,
    )
}


def write_model(shape: Workload, folder: Path) -> Path:
    """Write a model whose tokenizer knows the words w0, w1 and so on."""
    import torch
    from tokenizers import Tokenizer, pre_tokenizers
    from tokenizers.models import WordLevel
    from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast, Qwen3Config

    names = {"<pad>": PAD, "<end>": END} | {f"w{number}": number for number in range(END + 1, shape.vocabulary)}
    words = Tokenizer(WordLevel(names, unk_token="w2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>", pad_token="<pad>").save_pretrained(folder)
    config = Qwen3Config(
        vocab_size=shape.vocabulary, hidden_size=shape.hidden, intermediate_size=shape.inner,
        num_hidden_layers=shape.layers, num_attention_heads=shape.heads, num_key_value_heads=shape.kv_heads,
        head_dim=shape.head_dim, max_position_embeddings=40960, tie_word_embeddings=shape.is_tied,
        pad_token_id=PAD, eos_token_id=END,
    )  # fmt: skip
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"), torch.no_grad():
        module = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        body, head = module.model, module.lm_head.weight
        # Every token has the same first coordinate, and the layers change it little. So it can act as the head's bias.
        body.embed_tokens.weight[:, 0] = 1
        head[:, 0] = 1
        head[END, 1:] = 0
        for layer in body.layers:
            layer.self_attn.o_proj.weight.mul_(0.01)[0] = 0
            layer.mlp.down_proj.weight.mul_(0.01)[0] = 0
        body.norm.weight.copy_(torch.randn(shape.hidden).sign())  # With tied weights, a token would predict itself.
        body.norm.weight[0] = 0.25
        states = body(torch.randint(END + 1, shape.vocabulary, (2, 256))).last_hidden_state[:, 100:].float()
        log_chance = (states @ head.float().t()).log_softmax(-1)[..., END].mean()
        head[END, 0] += (math.log(shape.end_chance) - log_chance) / states[..., 0].mean()
    module.save_pretrained(folder)
    del module, body, head, layer
    torch.cuda.empty_cache()
    return folder
