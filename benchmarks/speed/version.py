"""`bin/bench version`: the CPU time of a whole version, beside TRL's for the same prompts and beside the hardware's bound.

The bound is 8 FLOP per parameter and distinct token (2 to generate, 6 for the gradient; a group's prompt counts once), at the
best matmul rate of the same run. LoRA's gradient needs only 4.

All processes have one thread. Starting them, and one small version, are not timed.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import click
import tomlkit
from msgspec.structs import replace

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Figure, benchmark
from benchmarks.recipes import plain_recipe
from p2prl import engines
from p2prl import recipe as recipes
from p2prl.config import NodeConfig
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import SMOLLM2, find_shape
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.planning.machine import plan_node
from p2prl.recipe.presets import COMPUTE, HUB_OBJECTIVE
from p2prl.runtime.accelerator import cpu_dtypes
from p2prl.trainer.protocol import ENVIRON

LORA = "short-lora"
CASES = {  # changes to smollm2-chain-sum
    "small": {"sampling": {"group_size": 4}, "learner": {"groups_per_step": 2}},  # mostly a step's fixed costs
    "short": {},
    LORA: {},  # with all the settings of a new recipe
    "long": {
        "environment": {"name": "reasoning_gym:gsm_symbolic", "params": {"score": "last_integer"}},
        "sampling": {"max_new_tokens": 256},
        "learner": {"groups_per_step": 4},
    },
}
TRL_CONFIGURATIONS = {
    "generate": {},
    "static-cache": {"cache_implementation": "static"},
    "continuous-batching": {"use_transformers_continuous_batching": True},
    "vllm": {"use_vllm": True, "vllm_mode": "colocate", "vllm_max_model_length": 512},
}
TRIAL_GROUPS = 2  # of the trial that finds TRL's fastest configuration
TARGETS = {"share_of_bound": 0.5, "times_trl": 3.0, "share_of_vllm": 0.75}
TARGETS_BY_CASE = {
    "small": dict.fromkeys(TARGETS),
    "short": TARGETS | {"share_of_bound": 0.6},
    LORA: TARGETS | {"times_trl": 2.5},
    "long": TARGETS | {"share_of_bound": 0.55},
}
HOW = {
    "share_of_bound": "the bound's seconds over a version's CPU seconds",
    "times_trl": "CPU seconds of a GRPOTrainer step over those of a version",
    "share_of_vllm": "tokens a CPU second of the default engine over vLLM's",
}


@benchmark
@click.option("--case", "cases", multiple=True, type=click.Choice(list(CASES)), help="May be repeated [all].")
@click.option("--versions", default=1, show_default=True, type=click.IntRange(1), help="Timed versions of each case.")
@click.option("--trl-python", default=sys.executable, metavar="PYTHON", help="One that has trl [this one].")
@click.option("--trl", "configurations", multiple=True, type=click.Choice(list(TRL_CONFIGURATIONS)), help="[all]")
@click.option("--alone", is_flag=True, help="Leave out TRL and vLLM.")
def version(report, cases, versions, trl_python, configurations, alone):
    """CPU time of a whole version of SmolLM2-135M, beside TRL, vLLM and the matmul bound. About half an hour."""
    configurations = [] if alone else list(configurations or TRL_CONFIGURATIONS)
    results = {}
    trials = {}
    rates = [matmul_rate()]
    for case in cases or CASES:
        recipe = recipe_of(case)
        result, prompts = asyncio.run(measure(report, recipe, versions))
        rates.append(matmul_rate())
        report.say(f"{case}: {result}")
        if not alone and "vllm" in engines.installed():
            result["vllm_tokens_per_s"] = asyncio.run(vllm_speed(report, recipe, versions))
            result["share_of_vllm"] = result["tokens_per_s"] / result["vllm_tokens_per_s"]
        if len(configurations) > 1:
            trials = {
                name: run_trl(report, trl_python, name, recipe, prompts[:TRIAL_GROUPS], 1) for name in configurations
            }
            running = [name for name, trial in trials.items() if "cpu_s" in trial]
            configurations = sorted(running, key=lambda name: trials[name]["cpu_s"])[:1]
        trl = run_trl(report, trl_python, configurations[0], recipe, prompts, versions) if configurations else {}
        rates.append(matmul_rate())
        results[case] = result | {"trl": trl, "times_trl": trl["cpu_s"] / result["cpu_s"] if "cpu_s" in trl else None}
    for result in results.values():
        result["bound_s"] = result["bound_flop"] / max(rates)
        result["share_of_bound"] = result["bound_s"] / result["cpu_s"]
    figures = [
        Figure(name=f"{case}_{key}", value=result[key], unit="", how=HOW[key], target=target, at_least=True)
        for case, result in results.items()
        for key, target in TARGETS_BY_CASE[case].items()
        if result.get(key)
    ]
    report.finish(figures, cases=results, matmul_flops=rates, cpu_dtypes=cpu_dtypes(), trl_trials=trials)


def recipe_of(case):
    """Return the case with the objective and arithmetic that `recipe new` writes."""
    if case == LORA:
        return typical_recipe(SMOLLM2, {})
    document = tomlkit.parse(plain_recipe("smollm2-chain-sum")[1]).unwrap()
    document["objective"] = HUB_OBJECTIVE
    document["learner"]["compute"] = COMPUTE
    for section, values in CASES[case].items():
        document[section] |= values
    return recipes.parse(tomlkit.dumps(document), case)


def matmul_rate():
    """Return the best FLOP a CPU second of one of the model's products, over 20 tries of each native dtype."""
    import torch

    torch.set_num_threads(1)
    rates = []
    for dtype in cpu_dtypes() * 20:
        inputs = torch.randn(1024, 576, dtype=getattr(torch, dtype))
        weight = torch.randn(1536, 576, dtype=inputs.dtype)
        output = inputs @ weight.t()
        started = time.process_time()
        for _ in range(10):
            torch.mm(inputs, weight.t(), out=output)
        rates.append(10 * 2 * len(inputs) * weight.numel() / (time.process_time() - started))
    return max(rates)


def counters_of(recipe, number):
    size = recipe.learner.groups_per_step
    return range(number * size, (number + 1) * size)


def completion_lengths(groups):
    return [len(each.completion.token_ids) for group in groups for each in group.trajectories]


def with_signal(group):
    """Return the group with unequal rewards. The trainer would skip its backward pass otherwise, which the bound counts."""
    rewarded = (replace(each, reward=float(place % 2)) for place, each in enumerate(group.trajectories))
    return group if group.has_advantage else replace(group, trajectories=tuple(rewarded))


async def measure(report, recipe, num_versions):
    """Return the figures of one version, as means, and the prompts."""
    groups = []
    async with Lockstep(recipe, report.home, report.say) as node:
        await node.start_trainer(recipe)
        for number in range(num_versions):
            batch = [with_signal(group) for group in await node.generate(counters_of(recipe, number))]
            if not number:  # the first update allocates the optimiser, and the engine is probed after it
                timed = node.cpu_s.copy()
                await node.train([min(batch, key=lambda group: sum(completion_lengths([group])))], publishes=False)
                await node.load()
                node.cpu_s = timed
            metrics = await node.train(batch)
            await node.load()
            groups += batch
        prompts = await node.environment.prompts([group.prompt_index for group in groups])
        peak_bytes = node.peak_bytes()
    lengths = completion_lengths(groups)
    num_tokens = (sum(lengths) + sum(len(group.prompt_ids) for group in groups)) / num_versions
    shape = find_shape(recipe.model.source, report.home.models)
    plan = plan_node(NodeConfig.model_validate({"limits": {"threads": 1}}), recipe, shape)
    result = {
        "planned_s": {"generate": plan.draw_s, "train": plan.learn_s + plan.publish_s},
        "engine": groups[0].engine,
        "cpu_s": node.cpu_s.total() / num_versions,
        "stages_s": {name: seconds / num_versions for name, seconds in node.cpu_s.items()},
        "last_step_s": {name: metrics[name] for name in ("gradient_s", "optim_s", "publish_s", "encode_s")},
        "distinct_tokens": num_tokens,
        "completion_tokens": {"min": min(lengths), "mean": sum(lengths) / len(lengths), "max": max(lengths)},
        "tokens_per_s": sum(lengths) / node.cpu_s["generate and score"],
        "bound_flop": (6 if recipe.learner.training == "lora" else 8) * shape.size * num_tokens,
        "peak_bytes": peak_bytes,
    }
    return result, [prompt.token_ids for prompt in prompts]


async def vllm_speed(report, recipe, num_versions):
    async with Lockstep(recipe, report.home, report.say, engine="vllm") as node:
        batches = [await node.generate(counters_of(recipe, number)) for number in range(num_versions)]
    return sum(sum(completion_lengths(batch)) for batch in batches) / node.cpu_s.total()


def run_trl(report, python, configuration, recipe, prompts, num_steps):
    """Return what `version_trl` measured, or its error. It gets the allocator's settings of our trainer, and huge pages."""
    lora = lora_of(recipe)
    plan = {
        "source": recipe.model.source,
        "cache": str(report.home.models),
        "prompts": prompts,
        "lora": lora and {"r": lora.rank, "lora_alpha": lora.alpha, "target_modules": lora.targets},
        "options": TRL_CONFIGURATIONS[configuration]
        | {
            "max_steps": num_steps,
            "num_generations": recipe.sampling.group_size,
            "max_completion_length": recipe.sampling.max_new_tokens,
            "learning_rate": recipe.learner.learning_rate,
            "bf16": "bfloat16" in cpu_dtypes(),
        },
    }
    done = subprocess.run(
        [python, "-m", "benchmarks.speed.version_trl"],
        input=json.dumps(plan),
        cwd=Path(__file__).parents[2],
        env=os.environ | ENVIRON | {"THP_MEM_ALLOC_ENABLE": "1", "OMP_NUM_THREADS": "1", "VLLM_HOST_IP": "127.0.0.1"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if "Error" in line] or [f"exit code {done.returncode}"]
        result = {"error": errors[-1][:200]}
    else:
        result = json.loads(next(line for line in reversed(done.stdout.splitlines()) if line.startswith('{"')))
    report.say(f"TRL with {configuration}, {len(prompts)} groups: {result}")
    return {"configuration": configuration} | result
