"""TRL's side of `bin/bench speed-up`: GRPOTrainer with the recipe's model, adapter, batch size and rate, on one core.

It has its default loss, a constant rate, and no reference model, gradient checkpointing or logging. Prompts and rewards come
from the same processes as in the other runs. Its own float32 weights answer the held-out prompts, since rounding them to a
bfloat16 version would drop small updates. Completions end only at the tokenizer's end token,
so choose a task without stop strings.
"""

import asyncio
import random
from collections.abc import Coroutine, Sequence
from statistics import fmean
from typing import Any

import torch
from safetensors.torch import load_file
from transformers import AutoTokenizer, TrainerCallback

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Say
from benchmarks.harness.trl_trainer import adapter_of, train_with_trl
from benchmarks.learning.speed_up_run import Run, Schedule, record_evaluation
from p2prl.environments.messages import ScoringItem
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.evaluation import conditions
from p2prl.models.load import prepare
from p2prl.models.lora import HALVES
from p2prl.recipe import Recipe

EVAL_ROWS = 32  # completions that are generated at once


class FromAdapter(TrainerCallback):
    """Gives peft's adapter the weights of a version of p2prl."""

    def __init__(self, path: str) -> None:
        self._path = path

    def on_train_begin(self, *args: Any, model: Any = None, **_: Any) -> None:
        stored = load_file(self._path)
        num_copied = 0
        for name, parameter in model.named_parameters():
            for ours, theirs in zip(HALVES, (".lora_A.default.weight", ".lora_B.default.weight"), strict=True):
                if name.endswith(theirs):
                    layer = name.removeprefix("base_model.model.").removesuffix(theirs)
                    parameter.data.copy_(stored[f"{layer}.weight{ours}"])
                    num_copied += 1
        assert num_copied == len(stored), "peft names its adapters otherwise"


async def train(node: Lockstep, recipe: Recipe, run: Run, schedule: Schedule, say: Say) -> None:
    """Train from the node's head, and fill in the run."""
    source = random.Random(run.seed)
    num_prompts = node.environment.ready.num_prompts or HELD_OUT_FROM
    indices = [source.randrange(num_prompts) for _ in range(schedule.num_steps * recipe.learner.groups_per_step)]
    held_out = await conditions.held_out_sample(node.environment, recipe, schedule.num_prompts)
    prompts = {prompt.index: prompt.token_ids for prompt in await node.environment.prompts([*indices, *held_out])}
    folder = prepare(recipe.model.source, node.home.models, lambda _: None).folder
    tokenizer: Any = AutoTokenizer.from_pretrained(folder, padding_side="left")
    loop = asyncio.get_running_loop()
    size = recipe.sampling.group_size
    micro_batch = run.micro_batch or size

    def call(work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    async def score(item: ScoringItem) -> tuple[float, ...]:
        if recipe.has_reward_code:
            return (await node.environment.run_reward_code(item)).totals
        return (await node.environment.score_items((item,)))[0].rewards

    def rewards(completion_ids: list[list[int]], index: list[int], size: int = size, **_: Any) -> list[float]:
        items = (
            ScoringItem(index[first], prompts[index[first]], tuple(map(tuple, completion_ids[first : first + size])))
            for first in range(0, len(index), size)
        )
        return [reward for item in items for reward in call(score(item))]

    def evaluate(model: Any, step: int, time_s: float) -> None:
        num_groups, group_size = conditions.whole_groups(recipe, schedule.num_samples or 1)
        rows = [index for index in held_out for _ in range(num_groups * group_size)]
        if schedule.num_samples:
            completions = complete(model, tokenizer, [prompts[index] for index in rows], recipe, False)
        else:  # A group's greedy completions are all alike, and prompts of one length need no padding.
            ordered = sorted(held_out, key=lambda index: len(prompts[index]))
            greedy = complete(model, tokenizer, [prompts[index] for index in ordered], recipe, True)
            by_index = dict(zip(ordered, greedy, strict=True))
            completions = [by_index[index] for index in rows]
        texts = tokenizer.batch_decode(completions, skip_special_tokens=True)
        record_evaluation(run, step, time_s, fmean(rewards(completions, rows, group_size)), texts, say)

    def after_step(step: int, model: Any, time_s: float) -> bool:
        if step % schedule.every == 0 or step == schedule.num_steps:
            evaluate(model, step, time_s)
        run.cpu_s = {"train": round(time_s, 3)}
        run.metrics.setdefault("batch", []).append(recipe.learner.groups_per_step)
        return schedule.is_done(run)

    options = {
        "seed": run.seed,
        "model_init_kwargs": {"dtype": "float32"},
        "max_steps": schedule.num_steps,
        "learning_rate": recipe.learner.learning_rate,
        "lr_scheduler_type": "constant",
        "adam_beta2": recipe.learner.betas[1],
        "per_device_train_batch_size": micro_batch,
        "gradient_accumulation_steps": recipe.learner.groups_per_step * size // micro_batch,
        "num_generations": size,
        "max_completion_length": recipe.sampling.max_new_tokens,
        "temperature": recipe.sampling.temperature,
        "disable_dropout": True,
        "shuffle_dataset": False,
        "bf16": False,
    }
    data = [{"prompt": tokenizer.decode(prompts[index]), "index": index} for index in indices]
    await asyncio.to_thread(
        train_with_trl,
        str(folder),
        rewards,
        data,
        options,
        tokenizer=tokenizer,
        adapter=adapter_of(recipe),
        after_step=after_step,
        callbacks=[FromAdapter(node.head.path)] if recipe.warm_start.hash else [],
    )


def complete(
    model: Any, tokenizer: Any, prompts: Sequence[Sequence[int]], recipe: Recipe, is_greedy: bool
) -> list[list[int]]:
    """Return a completion of each prompt, with its end token. The training's random numbers stay as they are."""
    end = tokenizer.eos_token_id
    completions = []
    with torch.random.fork_rng():
        for first in range(0, len(prompts), EVAL_ROWS):
            batch = {"input_ids": [list(prompt) for prompt in prompts[first : first + EVAL_ROWS]]}
            inputs = tokenizer.pad(batch, padding_side="left", return_tensors="pt")
            generated = model.generate(
                **inputs,
                do_sample=True,
                temperature=recipe.sampling.temperature,
                top_k=1 if is_greedy else recipe.sampling.top_k,
                top_p=recipe.sampling.top_p,
                max_new_tokens=recipe.sampling.max_new_tokens,
                eos_token_id=end,
                pad_token_id=end,
                use_cache=True,
            )
            completions += generated[:, inputs["input_ids"].shape[1] :].tolist()
    return [tokens[: tokens.index(end) + 1] if end in tokens else tokens for tokens in completions]
