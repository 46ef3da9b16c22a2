"""Print the CPU seconds of TRL's steps on the routing task, on one thread and with two sizes of micro-batches.

`python -m benchmarks.routing.trl_step routing.toml train.jsonl` computes in float32. On a CPU with AMX, add `bfloat16`.
"""

import importlib
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from transformers import PrinterCallback, TrainerCallback

from benchmarks.harness.report import read_lines
from benchmarks.harness.trl_options import TIMED_ON_CPU
from configs.examples.routing import right_topic
from p2prl import recipe as recipes

NUM_STEPS = 2


def trl_trainer(recipe: recipes.Recipe, rows: list[dict[str, str]], folder: str, dtype: str, num_passes: int) -> Any:
    """Return a `GRPOTrainer` with the recipe's model, adapter and batch, and without logging or checkpoints."""
    datasets, peft, trl = map(importlib.import_module, ("datasets", "peft", "trl"))
    config = trl.GRPOConfig(
        folder,
        max_steps=NUM_STEPS,
        per_device_train_batch_size=recipe.learner.groups_per_step * recipe.sampling.group_size // num_passes,
        gradient_accumulation_steps=num_passes,
        num_generations=recipe.sampling.group_size,
        max_completion_length=1,
        model_init_kwargs={"dtype": dtype},
        bf16=dtype == "bfloat16",
        **TIMED_ON_CPU,
    )
    lora = recipe.learner.lora
    adapter = peft.LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear")
    model = recipe.model.source.partition(":")[2].partition("@")[0]
    trainer = trl.GRPOTrainer(model, right_topic, config, datasets.Dataset.from_list(rows), peft_config=adapter)
    trainer.remove_callback(PrinterCallback)
    return trainer


class StepTimer(TrainerCallback):
    def __init__(self) -> None:
        self.cpu_s: list[float] = []
        self._began_s = 0.0

    def on_step_begin(self, *args: Any, **_: Any) -> None:
        self._began_s = time.process_time()

    def on_step_end(self, *args: Any, **_: Any) -> None:
        self.cpu_s.append(round(time.process_time() - self._began_s, 1))


def main(recipe_file: Path, train_file: Path, dtype: str = "float32") -> None:
    torch.set_num_threads(1)
    recipe = recipes.load(recipe_file)
    num_groups = recipe.learner.groups_per_step
    for num_passes in (num_groups, 2):
        timer = StepTimer()
        with tempfile.TemporaryDirectory() as folder:
            trainer = trl_trainer(recipe, read_lines(train_file, dict), folder, dtype, num_passes)
            trainer.add_callback(timer)
            trainer.train()
        print(json.dumps({"dtype": dtype, "groups": num_groups, "passes": num_passes, "cpu_s": timer.cpu_s}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), *sys.argv[3:])
