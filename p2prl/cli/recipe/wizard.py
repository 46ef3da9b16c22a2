"""The questions of `p2prl recipe new`: model, task, computers, name.

The answers also choose the origin, the starter whose sizes the new recipe gets: FOR_BUILTIN, FOR_HUB, SMALL or LARGE.

Bad input is explained, and the question is asked again.
"""

import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import click

from p2prl import recipe as recipes
from p2prl.cli.options import home_of
from p2prl.cli.recipe.env import parse_params
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.shape import find_shape
from p2prl.operations.defaults.gpus import fit, parse_gpus
from p2prl.operations.inputs.adapter import find_adapter, merged_source
from p2prl.operations.inputs.images import rules_of_model
from p2prl.operations.inputs.model_checks import check_source
from p2prl.operations.inputs.task import Task, make_task
from p2prl.operations.recipe_request import check_free, check_name
from p2prl.recipe.presets import FOR_BUILTIN, FOR_HUB, LARGE, SMALL

MODELS = (
    ("HuggingFaceTB/SmolLM2-135M-Instruct", "learns on computers without a GPU"),
    ("Qwen/Qwen3-0.6B", "wants a GPU with 8 GB"),
    ("Qwen/Qwen3-1.7B", "wants a GPU with 16 GB"),
    ("builtin:addition", "the tiny model of the demo, which only adds: to try all this in a minute"),
)
SMALL_MODEL_PARAMETERS = 3e8  # parameter count below which the recipe SMALL suits a model better
TASKS = (  # description, the recipe that has the task, and its index in that recipe's mixture
    ("to add two one-digit numbers: the smallest models can learn this", FOR_HUB, 0),
    ("school mathematics", SMALL, 0),
    ("longer sums", LARGE, 0),
    ("to count the legs of animals", LARGE, 1),
    ("to count letters", LARGE, 2),
    ("to sort words", LARGE, 3),
    ("to reach a number with given ones", LARGE, 4),
)
TAGGED = {  # the default way for the model to mark its final answer
    "extract": "tag",
    "template": "\n{question}\n\nThink step by step, then write the result alone as <answer>...</answer>.",
}


class Choices(NamedTuple):
    name: str
    origin: str
    model: str
    task: Task | None
    gpus: str


def run_wizard(ctx: click.Context, name: str | None, out: Path | None) -> Choices:
    """Ask for all that a recipe needs. Ctrl-C ends it, before anything is written."""
    echo(
        "A few questions, then the model tries some tasks. Enter takes what is in [brackets]; Ctrl-C ends this.",
        err=True,
    )
    try:
        model = _ask_model(ctx)
        origin, task = (FOR_BUILTIN, None) if model.startswith("builtin:") else _ask_task(ctx, model)
        if origin == LARGE and find_shape(model, home_of(ctx).models).size < SMALL_MODEL_PARAMETERS:
            origin = SMALL
        gpus = _ask_gpus(ctx, model, origin)
        default = _default_name(task) if task else origin
        name = name or _ask("Name of the swarm", default.lower(), lambda typed: _check_name(typed, out))
    except click.Abort:
        echo("\nStopped. Nothing was written.", err=True)
        raise
    return Choices(name=name, origin=origin, model=model, task=task, gpus=gpus)


def _default_name(task: Task) -> str:
    stem = Path(str(task.environment["name"]).partition(":")[2]).stem
    return re.sub(r"-[0-9a-f]{8}$", "", stem).replace("_", "-")  # without a data file's hash suffix


def _ask[T](text: str, default: str, check: Callable[[str], T]) -> T:
    def checked(typed: str) -> T:
        try:
            return check(typed.strip())
        except P2prlError as error:
            raise click.UsageError(f"{error}.") from None

    return click.prompt(text, default=default, value_proc=checked, err=True)


def _list(rows: tuple[tuple[str, ...], ...]) -> None:
    for number, (text, *notes) in enumerate(rows, 1):
        echo(f"  {number}  {text}{''.join(f'  ({item})' for item in notes)}", err=True)


def _ask_model(ctx: click.Context) -> str:

    def check(typed: str) -> str:
        name = MODELS[int(typed) - 1][0] if typed in map(str, range(1, len(MODELS) + 1)) else typed
        if name.isdigit():
            raise ConfigError(f"choose a number from 1 to {len(MODELS)}, or write a name like OWNER/NAME")
        source = name if ":" in name else f"hf:{name}"
        check_source(source)
        if adapter := find_adapter(home_of(ctx), source, None, Terminal()):
            source = merged_source(home_of(ctx), adapter, Terminal())
        size = find_shape(source, home_of(ctx).models).size
        echo(f"{name} has {size / 1e6:,.{int(size < 1e7)}f}M parameters.", err=True)
        return source

    echo(
        "\nWhich model? One of these, or the name of any other language model on huggingface.co, like OWNER/NAME:",
        err=True,
    )
    _list(MODELS)
    return _ask("Model", "1", check)


def _ask_task(ctx: click.Context, model: str) -> tuple[str, Task]:
    """Return the recipe to start from, and the task's section."""

    def check(typed: str) -> tuple[str, Task]:
        if typed in map(str, range(1, len(TASKS) + 1)):
            _, origin, index = TASKS[int(typed) - 1]
            member = recipes.find(origin)[0].environment.members[index]
            return origin, Task(member.model_dump(include={"name", "version", "params"}))
        try:
            name, *assignments = shlex.split(typed)
        except ValueError as error:
            raise ConfigError(f"{typed!r} can't be read: {error}") from None
        if any("=" not in item for item in assignments):
            raise ConfigError(f"there is no task {typed!r}. Write its name, and then what it takes, like digits=3")
        params = parse_params(assignments)
        task = make_task(home_of(ctx), name, params, Terminal(), images=rules_of_model(home_of(ctx), model))
        is_plain = task.environment["name"].partition(":")[0] in ("reasoning_gym", "dataset") and not task.is_chat
        # Unless the user chose an answer format, ask for <answer> tags.
        if is_plain and not params.keys() & {"template", "extract", "score"}:
            task_params = task.environment.get("params", {})
            template = TAGGED["template"].replace("{question}", task_params.get("template", "{question}"))
            task.environment["params"] = task_params | TAGGED | {"template": template}
        return (FOR_HUB if "score" in params else LARGE), task

    echo(
        "\nWhat shall it learn? One of these, or any task of `p2prl env list`, like: leg_counting max_animals=3\n"
        "Or your data, with questions and answers: a JSONL, CSV, xlsx or Parquet file, a folder, or hf:OWNER/NAME",
        err=True,
    )
    _list(tuple((text,) for text, _, _ in TASKS))
    return _ask("Task", "1", check)


def _ask_gpus(ctx: click.Context, model: str, origin: str) -> str:

    def check(typed: str) -> str:
        fit(recipes.find(origin)[0], find_shape(model, home_of(ctx).models), parse_gpus(typed))
        return typed

    echo(
        "\nWhich computers will you and your friends bring? GPUs by name or memory, and cpu for a computer without "
        "one, like: RTX 4090, 2x 12GB, cpu",
        err=True,
    )
    return _ask("Computers", "2x cpu", check)


def _check_name(name: str, out: Path | None) -> str:
    check_name(name)
    check_free(out or Path(f"{name}.toml"))
    return name
