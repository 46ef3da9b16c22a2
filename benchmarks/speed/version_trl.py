"""TRL's side of `bin/bench version`: reads a plan from stdin, and prints the CPU time of a GRPOTrainer step as JSON.

It has no reference model, gradient checkpointing, logging or saving, and its reward costs nothing.
"""

import json
import sys
from importlib.metadata import version
from pathlib import Path
from statistics import fmean

import torch
from transformers import AutoTokenizer, TrainerCallback

from benchmarks.harness.trl_trainer import train_with_trl
from p2prl.models.load import prepare


class AllocateOptimiser(TrainerCallback):
    """Allocates the optimiser's state before the clock starts."""

    def on_train_begin(self, args, state, control, model, optimizer, **_):
        for parameter in model.parameters():
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
        optimizer.step()
        model.zero_grad()


def main(plan):
    options = plan["options"]
    torch.set_float32_matmul_precision("medium" if options["bf16"] else "highest")  # its head multiplies in float32
    folder = prepare(plan["source"], Path(plan["cache"]), lambda _: None).folder
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
    rows = [{"prompt": text} for text in tokenizer.batch_decode(plan["prompts"])]
    lengths = []

    def reward(completion_ids, **_):
        lengths.extend(map(len, completion_ids))
        return [float(place % 2) for place in range(len(completion_ids))]

    num_rows = len(rows) // options["max_steps"] * options["num_generations"]
    micro_batch = 8 if options["max_completion_length"] <= 64 else 2  # about 700 tokens: a CPU is no faster with more
    options |= {
        "model_init_kwargs": {"dtype": "float32"},
        "per_device_train_batch_size": micro_batch,
        "gradient_accumulation_steps": num_rows // micro_batch,
        "shuffle_dataset": False,
    }
    step_s = train_with_trl(
        str(folder), reward, rows, options, tokenizer=tokenizer, adapter=plan["lora"], callbacks=[AllocateOptimiser()]
    )
    print(json.dumps({"release": version("trl"), "cpu_s": fmean(step_s), "mean_completion_tokens": fmean(lengths)}))


if __name__ == "__main__":
    main(json.load(sys.stdin))
