"""TRL's GRPOTrainer on a recipe of the built-in model: the same weights, prompts of the same kind, as many answers a step.

In: a seed, a rate and how it falls. Out: a line of JSON, as `bin/bench staleness` has it for a run at age 0.

TRL is no dependency of p2prl. Run this with a Python that has p2prl's own packages and trl==1.21.1:

    python -m benchmarks.learning.trl_run --seed 0 --schedule linear >> trl.jsonl
"""

import random
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import torch
from transformers import AutoTokenizer

from benchmarks.harness.learner import right_answer_probability
from benchmarks.harness.report import Report, benchmark
from benchmarks.harness.sampler import Sampler
from benchmarks.harness.trl_trainer import train_with_trl
from benchmarks.recipes import plain_recipe
from benchmarks.staleness.staleness import BASE_RECIPE, TASKS, Run, Settings
from p2prl.environments.spec import open_environment, spec_of
from p2prl.models.chat.char_tokenizer import write_char_tokenizer
from p2prl.models.load import load_module
from p2prl.models.tensors import write_state
from p2prl.recipe import Recipe, data_folders
from p2prl.trainer.model.policy import Policy


@benchmark
@click.option("--recipe", default=BASE_RECIPE, show_default=True)
@click.option("--seed", default=0, show_default=True)
@click.option("--learning-rate", default=3e-4, show_default=True)
@click.option("--schedule", default="linear", show_default=True, help="TRL's lr_scheduler_type, such as constant.")
@click.option("--steps", default=300, show_default=True)
@click.option("--bfloat16", is_flag=True, help="TRL's bf16: faster where the CPU has it.")
def main(
    report: Report, recipe: str, seed: int, learning_rate: float, schedule: str, steps: int, bfloat16: bool
) -> None:
    """Train with TRL and print the run."""
    torch.set_num_threads(1)
    chosen, cache, name = plain_recipe(recipe, (TASKS,))[0], report.home.models, f"trl:{schedule}:{learning_rate:g}"
    settings = Settings(steps, learning_rate=learning_rate)
    with tempfile.TemporaryDirectory() as scratch:
        kept = Path(scratch)
        options = {"seed": seed, "max_steps": steps, "learning_rate": learning_rate, "lr_scheduler_type": schedule}
        torch.set_float32_matmul_precision("medium" if bfloat16 else "highest")  # TRL's head multiplies in float32
        cpu_s = fmean(_train(chosen, cache, kept, settings.eval_every, options | {"bf16": bfloat16}))
        torch.set_float32_matmul_precision("highest")
        report.say(f"{cpu_s:.3f} CPU s a version")
        *curve, (_, final) = _exact(chosen, cache, kept, settings.eval_prompts)
    best = max(final, *(reward for _, reward in curve))
    report.print_json(
        Run(name, 0, "fixed", seed, final, best, final < best / 2, steps, 0, {}, 1.0, tuple(curve), settings, recipe)
    )


def _exact(recipe: Recipe, cache: Path, kept: Path, num_prompts: int) -> list[tuple[int, float]]:
    policy, right = Policy.load(recipe, cache), Sampler(recipe, cache).references(num_prompts)
    curve = [(0, right_answer_probability(policy, right))]
    for step in sorted(int(path.name) for path in kept.glob("[0-9]*")):
        policy.follow(kept / str(step), policy.version)
        curve.append((step, right_answer_probability(policy, right)))
    return curve


def _train(recipe: Recipe, cache: Path, scratch: Path, every: int, options: dict[str, Any]) -> list[float]:
    """Write the versions that are evaluated afterwards into `scratch`, and return the CPU seconds of each step."""
    environment = open_environment(spec_of(recipe.environment, data_folders((TASKS,))))
    indices, num_groups = random.Random(options["seed"]), recipe.learner.groups_per_step
    drawn = [indices.randrange(environment.num_prompts or 2**32) for _ in range(num_groups * options["max_steps"])]
    prompts = map(environment.prompt, drawn)

    def rewards(completions: list[str], index: list[int], **_: Any) -> list[float]:
        return [environment.reward(number, text)[0] for number, text in zip(index, completions, strict=True)]

    write_char_tokenizer(folder := scratch / "tokenizer")
    tokenizer: Any = AutoTokenizer.from_pretrained(folder, padding_side="left")
    model: Any = load_module(recipe.model.source, cache, torch.float32)
    model.generation_config.update(pad_token_id=tokenizer.pad_token_id, eos_token_id=tokenizer.eos_token_id)
    options |= {
        "shuffle_dataset": False,
        "gradient_accumulation_steps": 1,
        "per_device_train_batch_size": num_groups * recipe.sampling.group_size,
        "num_generations": recipe.sampling.group_size,
        "max_completion_length": recipe.sampling.max_new_tokens,
        "temperature": 1.0,
        "adam_beta2": 0.99,
        "loss_type": "grpo",
    }

    def keep(step: int, trained: Any, _: float) -> None:
        if step % every == 0 or step == options["max_steps"]:
            write_state(trained, scratch / str(step))

    rows = [{"prompt": prompt, "index": index} for prompt, index in zip(prompts, drawn, strict=True)]
    return train_with_trl(model, rewards, rows, options, tokenizer=tokenizer, after_step=keep)


if __name__ == "__main__":
    main()
