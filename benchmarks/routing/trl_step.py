"""Print the CPU seconds of TRL's steps on the routing task, on one thread and with two sizes of micro-batches.

`python -m benchmarks.routing.trl_step routing.toml train.jsonl` computes in float32. On a CPU with AMX, add `bfloat16`.
"""

import json
import sys
from pathlib import Path

from benchmarks.harness.report import read_lines
from benchmarks.harness.trl_trainer import adapter_of, train_with_trl
from configs.examples.routing import right_topic
from p2prl import recipe as recipes

NUM_STEPS = 2


def main(recipe_file: Path, train_file: Path, dtype: str = "float32") -> None:
    recipe = recipes.load(recipe_file)
    num_groups = recipe.learner.groups_per_step
    model = recipe.model.source.partition(":")[2].partition("@")[0]
    for num_passes in (num_groups, 2):
        options = {
            "max_steps": NUM_STEPS,
            "per_device_train_batch_size": num_groups * recipe.sampling.group_size // num_passes,
            "gradient_accumulation_steps": num_passes,
            "num_generations": recipe.sampling.group_size,
            "max_completion_length": 1,
            "model_init_kwargs": {"dtype": dtype},
            "bf16": dtype == "bfloat16",
        }
        step_s = train_with_trl(model, right_topic, read_lines(train_file, dict), options, adapter=adapter_of(recipe))
        cpu_s = [round(each, 1) for each in step_s]
        print(json.dumps({"dtype": dtype, "groups": num_groups, "passes": num_passes, "cpu_s": cpu_s}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), *sys.argv[3:])
