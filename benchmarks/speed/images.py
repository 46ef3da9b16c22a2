"""Print the CPU seconds of steps on prompts with images: of a node's processes, and of TRL's `GRPOTrainer` with peft.

`python -m benchmarks.speed.images shapes.toml shapes/train.jsonl` has one thread in each process. No image comes twice on
our side, whose processes would remember it.
"""

import asyncio
import json
import shutil
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any

import click
from PIL import Image
from transformers import AutoProcessor

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.measuring import say
from benchmarks.harness.report import read_lines
from benchmarks.harness.trl_trainer import train_with_trl
from benchmarks.speed.version import with_signal
from p2prl import recipe as recipes
from p2prl.models import architecture
from p2prl.models.images.families import write_processor_files
from p2prl.models.load import WEIGHTS_NAME, model_folder
from p2prl.models.lora import find_targets
from p2prl.models.lora_rule import lora_of
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home


async def own_steps(recipe: Recipe, home: Home, num_groups: int, num_steps: int) -> list[dict[str, float]]:
    """Return the seconds of each step, by stage."""
    steps = []
    seen = set[int]()
    async with Lockstep(recipe, home, say) as node:
        await node.start_trainer(recipe)
        await node.pass_probes()
        for number in range(num_steps):
            node.cpu_s.clear()
            groups = await node.generate(range(number * num_groups, (number + 1) * num_groups))
            await node.train([*map(with_signal, groups)])
            await node.load()
            steps.append({stage: round(seconds, 1) for stage, seconds in node.cpu_s.items()})
            seen.update(group.prompt_index for group in groups)
    if len(seen) < num_groups * num_steps:
        raise click.UsageError("a prompt came twice; use more rows or fewer steps")
    return steps


def trl_steps(recipe: Recipe, home: Home, rows: list[dict[str, Any]], options: dict[str, Any]) -> list[float]:
    """TRL gets the recipe's processor and adapter, and a reward that costs nothing."""
    folder = model_folder(recipe.model.source, home.models)
    lora = lora_of(recipe)
    assert lora is not None, "the recipe must train LoRA"
    targets = [name.removesuffix(".weight") for name in find_targets(architecture.skeleton(folder), lora.targets)]
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(folder, scratch, ignore=shutil.ignore_patterns(WEIGHTS_NAME), dirs_exist_ok=True)
        write_processor_files(folder, recipe.model.image_settings, Path(scratch))
        processor = AutoProcessor.from_pretrained(scratch, padding_side="left")
    return train_with_trl(
        str(folder),
        lambda completions, **_: [float(place % 2) for place in range(len(completions))],
        rows,
        options
        | {"num_generations": recipe.sampling.group_size, "max_completion_length": recipe.sampling.max_new_tokens},
        tokenizer=processor,
        adapter={"r": lora.rank, "lora_alpha": lora.alpha, "target_modules": targets},
    )


@click.command()
@click.argument("recipe_file", type=Path)
@click.argument("train_file", type=Path)
@click.option("--home", "home_folder", type=Path, help="The home in which the recipe was made, if not the usual one.")
@click.option("--groups", default=2, show_default=True, help="In each step.")
@click.option("--steps", default=3, show_default=True, help="Of p2prl. TRL makes one with each size of micro-batches.")
@click.option("--micro-batch", "sizes", multiple=True, type=int, default=(1, 8), show_default=True, help="TRL's.")
@click.option("--dtype", default="float32", show_default=True, help="TRL's. On a CPU with AMX, try bfloat16.")
def main(
    recipe_file: Path,
    train_file: Path,
    home_folder: Path | None,
    groups: int,
    steps: int,
    sizes: tuple[int, ...],
    dtype: str,
) -> None:
    recipe = recipes.load(recipe_file)
    home = Home.locate(home_folder)
    for stages in asyncio.run(own_steps(recipe, home, groups, steps)) if steps else ():
        print(
            json.dumps(
                {"library": "p2prl", "groups": groups, "cpu_s": round(sum(stages.values()), 1), "stages_s": stages}
            ),
            flush=True,
        )
    rows = [
        row | {"image": Image.open(train_file.parent / row["image"])} for row in read_lines(train_file, dict)[:groups]
    ]
    for size in sizes:
        options = {
            "max_steps": 1,
            "per_device_train_batch_size": size,
            "gradient_accumulation_steps": groups * recipe.sampling.group_size // size,
            "model_init_kwargs": {"dtype": dtype},
            "bf16": dtype == "bfloat16",
        }
        (cpu_s,) = trl_steps(recipe, home, rows, options)
        facts = {"library": f"trl {version('trl')}", "groups": groups, "micro_batch": size, "dtype": dtype}
        print(json.dumps(facts | {"cpu_s": round(cpu_s, 1)}), flush=True)


if __name__ == "__main__":
    main()
