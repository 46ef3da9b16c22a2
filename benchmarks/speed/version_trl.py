"""TRL's side of `bin/bench version`: reads a plan from stdin, and prints the CPU time of a GRPOTrainer step as JSON.

It has no reference model, gradient checkpointing, logging or saving, and its reward costs nothing.
"""

import importlib
import json
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

import torch
from transformers import AutoTokenizer, TrainerCallback

from benchmarks.harness.lockstep import cpu_seconds
from benchmarks.harness.trl_options import TIMED_ON_CPU
from p2prl.models.load import prepare


class Timer(TrainerCallback):
    def on_train_begin(self, args, state, control, model, optimizer, **_):
        for parameter in model.parameters():  # allocate the optimiser's state before the clock starts
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
        optimizer.step()
        model.zero_grad()
        self.started = cpu_seconds()

    def on_step_end(self, args, state, control, **_):
        self.step_s = (cpu_seconds() - self.started) / state.global_step


def main(plan, scratch):
    if not find_spec("trl"):
        raise ImportError("trl is not installed: pip install trl==1.21.0, or name another Python with --trl-python")
    trl = importlib.import_module("trl")
    options = plan["options"]
    torch.set_num_threads(1)
    torch.set_float32_matmul_precision("medium" if options["bf16"] else "highest")  # its head multiplies in float32
    folder = prepare(plan["source"], Path(plan["cache"]), lambda _: None).folder
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
    data = importlib.import_module("datasets").Dataset.from_dict({"prompt": tokenizer.batch_decode(plan["prompts"])})
    lengths = []

    def reward(completion_ids, **_):
        lengths.extend(map(len, completion_ids))
        return [float(place % 2) for place in range(len(completion_ids))]

    num_rows = len(data) // options["max_steps"] * options["num_generations"]
    micro_batch = 8 if options["max_completion_length"] <= 64 else 2  # about 700 tokens: a CPU is no faster with more
    config = trl.GRPOConfig(
        output_dir=scratch,
        model_init_kwargs={"dtype": "float32"},
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=num_rows // micro_batch,
        shuffle_dataset=False,
        **TIMED_ON_CPU,
        **options,
    )
    timer = Timer()
    adapter = plan["lora"] and importlib.import_module("peft").LoraConfig(task_type="CAUSAL_LM", **plan["lora"])
    trl.GRPOTrainer(
        str(folder), reward, config, data, processing_class=tokenizer, callbacks=[timer], peft_config=adapter
    ).train()
    print(json.dumps({"release": trl.__version__, "cpu_s": timer.step_s, "mean_completion_tokens": fmean(lengths)}))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(json.load(sys.stdin), folder)
