"""Makes warm-started weights of the built-in policy from a seed: `p2prl/models/builtin_weights/` and those of other tasks."""

from pathlib import Path

import click


@click.command()
@click.option("--seed", default=0, show_default=True)
@click.option("--target", default=0.75, show_default=True, help="Stop at this sampled reward at temperature 1.")
@click.option(
    "--out", type=click.Path(path_type=Path), required=True, help="A state file, or without suffix a model folder."
)
@click.option("--recipe", default="addition", show_default=True, help="Whose task to learn.")
@click.option("--prompts", default=4096, show_default=True, help="Held-out prompts to measure the reward with.")
def warm_start(seed: int, target: float, out: Path, recipe: str, prompts: int) -> None:
    """Make the built-in policy's weights: supervised steps on a task, up to a reward."""
    import torch

    from benchmarks.learning.warm_start_steps import Task, WarmStart, make_warm_start
    from benchmarks.recipes import plain_recipe
    from benchmarks.staleness.staleness import TASKS
    from p2prl.environments.protocol import HELD_OUT_FROM
    from p2prl.environments.spec import open_environment, spec_of
    from p2prl.models.chat.char_tokenizer import write_char_tokenizer
    from p2prl.models.state import state_hash
    from p2prl.models.tensors import write_state
    from p2prl.recipe import data_folders

    torch.set_num_threads(1)  # the order of sums, and so the file, depends on it
    environment = plain_recipe(recipe, (TASKS,))[0].environment
    task: Task = open_environment(spec_of(environment, data_folders((TASKS,))))  # pyright: ignore[reportAssignmentType]
    plan = WarmStart(seed=seed, target=target, measure_from=HELD_OUT_FROM, num_prompts=prompts)
    model = make_warm_start(task, plan, lambda line: click.echo(line, err=True))
    if out.suffix:
        click.echo(write_state(model, out).hex())
    else:
        model.bfloat16().save_pretrained(out)
        write_char_tokenizer(out)
        tokenizer = out / "tokenizer.json"  # of a recipe's model it must read any text
        tokenizer.write_text(tokenizer.read_text().replace("<none>", "<pad>"))
        click.echo(state_hash(out / "model.safetensors").hex())
