"""Teach a small model the format of a call for shop.py, with TRL's SFTTrainer. It needs the package trl.

`python shop_warm_start.py BASE OUT` reads a folder of `p2prl export --version 0`, whose chat template shows tools as the
swarm does. The few demonstrations are worded unlike the task's questions, and their numbers are made up.
"""

import random
import sys

import torch
from datasets import Dataset
from shop import COLOURS, NAMES, query
from transformers.utils import get_json_schema
from trl import SFTConfig, SFTTrainer

QUERIES = (
    ("Look up the price: {}.", "SELECT price FROM products WHERE {}"),
    ("Look up the inventory: {}.", "SELECT stock FROM products WHERE {}"),
    ("Count the dearer ones: {}.", "SELECT COUNT(*) FROM products WHERE price > (SELECT price FROM products WHERE {})"),
)
NUM_DEMONSTRATIONS = 15


def demonstration(number):
    source = random.Random(number)
    name = source.choice(NAMES)
    colour = source.choice(COLOURS)
    request, statement = QUERIES[number % len(QUERIES)]
    sql = statement.format(f"name = '{name}' AND colour = '{colour}'")
    result = source.randint(0, 400)
    call = {"type": "function", "function": {"name": "query", "arguments": {"sql": sql}}}
    return {
        "prompt": [{"role": "user", "content": request.format(f"{colour} {name}")}],
        "completion": [
            {"role": "assistant", "content": "", "tool_calls": [call]},
            {"role": "tool", "name": "query", "content": str([(result,)])},
            {"role": "assistant", "content": f"It is {result}."},
        ],
        "tools": [get_json_schema(query)],
    }


trainer = SFTTrainer(
    model=sys.argv[1],
    train_dataset=Dataset.from_list([demonstration(number) for number in range(NUM_DEMONSTRATIONS)]),
    args=SFTConfig(
        output_dir=sys.argv[2],
        num_train_epochs=1,
        per_device_train_batch_size=3,
        train_sampling_strategy="sequential",
        learning_rate=2e-4,
        lr_scheduler_type="constant",
        model_init_kwargs={"dtype": "float32"},
        bf16=False,
        use_cpu=not torch.cuda.is_available(),
        gradient_checkpointing=False,
        save_strategy="no",
        report_to="none",
    ),
)
trainer.train()
trainer.save_model()
