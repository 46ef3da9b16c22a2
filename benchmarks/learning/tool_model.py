"""A tiny Llama that knows how to call the tool of `tasks/lookup.py`, but seldom does so to any use.

In its demonstrations, half of the episodes guess without a call. Of the calls, a quarter take the question's key and the
others a random one, and half of the answers ignore the result. Such episodes earn a reward of about 0.12.
"""

import json
import random
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benchmarks.tasks.lookup import KEYS, VALUES

TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }};{% endfor %}"
    "{% for each in messages %}<{{ each.role }}>{{ each.content }}"
    "{% for call in each.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<end>{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
)
WORDS = [
    *("<user>", "<assistant>", "<tool>", "<tool_call>", "</tool_call>", "What is the value of ", "lookup"),
    *('{"name": "', '", "arguments": {"', "key", '": "', '"}}', *VALUES),
]
STEPS = 600
BATCH = 64


def write_model(folder: Path, steps: int = STEPS) -> Path:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    tokenizer = _tokenizer()
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
    special = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    config = transformers.AutoConfig.for_model(
        "llama", vocab_size=len(tokenizer), tie_word_embeddings=True, initializer_range=0.1, **sizes, **special
    )
    model = transformers.AutoModelForCausalLM.from_config(config)
    optimiser = torch.optim.AdamW(model.parameters(), lr=3e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimiser, 1.0, 0.05, steps)
    source = random.Random(0)
    for _ in range(steps):
        ids = tokenizer([_demonstration(source) for _ in range(BATCH)], padding=True, return_tensors="pt").input_ids
        model(ids, labels=ids.masked_fill(ids == 0, -100)).loss.backward()
        optimiser.step()
        optimiser.zero_grad()
        schedule.step()
    model.bfloat16().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def _tokenizer() -> Any:
    tokens = ["<pad>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    backend: Any = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, merges=[]))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_tokens(WORDS)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", eos_token="<end>", chat_template=TEMPLATE
    )


def _demonstration(source: random.Random) -> str:
    key = source.choice(KEYS)
    text = f"lookup;<user>What is the value of {key}?<end><assistant>"
    guess, result = source.choices(VALUES, k=2)
    if source.random() < 0.5:
        return f"{text}{guess}<end>"
    call = json.dumps({"name": "lookup", "arguments": {"key": key if source.random() < 0.25 else source.choice(KEYS)}})
    return (
        f"{text}<tool_call>{call}</tool_call><end><tool>{result}<end><assistant>{source.choice((guess, result))}<end>"
    )
