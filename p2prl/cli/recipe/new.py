"""`p2prl recipe new`: write a recipe, from options or from answers to questions.

In: an existing recipe, which keeps its comments; a model, a task, the computers that people will bring. Out: a new file, and
what to type next. Child processes find the hash of the model and the version of the task, and try the objective.
"""

import asyncio
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2prl.cli.options import home_of
from p2prl.cli.recipe.env import checked_params, parse_params
from p2prl.cli.recipe.model_checks import set_model, template_option
from p2prl.cli.recipe.parts import FOR_BUILTIN, FOR_HUB, LARGE, SMALL, check_free, check_source, task_section
from p2prl.cli.recipe.trial import (
    LORA_RATE,
    NUM_TASKS,
    SMALL_RATE,
    Proposal,
    changes,
    next_steps,
    rate_for,
    trial_text,
    try_recipe,
    write_into,
)
from p2prl.cli.render import echo
from p2prl.errors import ConfigError, P2prlError

if TYPE_CHECKING:
    from tomlkit import TOMLDocument

    from p2prl.recipe import Recipe

STARTING = (FOR_BUILTIN, FOR_HUB, SMALL, LARGE)  # shipped with older objectives, to keep their swarm ids
DEFAULT = """\
# docs/learning.md has the runs that chose these values.
[objective]
name = "gepo_vcpo"
clip = 0.05
step_size = "segments"
step_power = 0.5
solved = "best"
options = { clip_high = 1.0, near = 0.2, near_age = 4, min_spread = 0.35 }
"""
TINY_LEARNER = {"optimiser": "schedule_free", "learning_rate": 1.5e-3}  # measured there, too


@click.command()
@click.argument("name", required=False)
@click.option(
    "--from",
    "origin",
    metavar="RECIPE",
    help=f"Start from this one. Default: {FOR_BUILTIN}, and {FOR_HUB} for a model of the hub.",
)
@click.option(
    "--model", metavar="SOURCE", help="hf:OWNER/NAME, folder:PATH, gguf:PACKAGE==VERSION or builtin:addition."
)
@template_option
@click.option("--env", "environment", metavar="NAME", help="The task, as `p2prl env list` shows it.")
@click.option("--param", "params", multiple=True, metavar="KEY=VALUE", help="Set a parameter of the task.")
@click.option("--cards", metavar="LIST", help="Fit it to these computers, like 'RTX 3060, 2x 24GB, cpu'.")
@click.option(
    "--set",
    "given",
    multiple=True,
    metavar="SECTION.KEY=VALUE",
    help="Set any other value. objective.options are added; {} removes all.",
)
@click.option(
    "--try/--no-try", "tries", default=None, help=f"Let the model answer {NUM_TASKS} tasks, and set what that says."
)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="The file to write. Default: NAME.toml.")
@click.pass_context
def new(
    ctx: click.Context, name: str | None, origin: str | None, model: str | None, environment: str | None,
    params: tuple[str, ...], cards: str | None, given: tuple[str, ...], tries: bool | None, out: Path | None,
    template_options: tuple[str, ...],
) -> None:  # fmt: skip
    """Write a new recipe. In a terminal, without options, it asks for all that it needs.

    \b
    For example:
      p2prl recipe new
      p2prl recipe new letters --from smollm2-chain-sum --env letter_counting
    """
    words = (name, origin, model, environment, cards, *params, *given, *template_options)
    if any("\ud800" <= char <= "\udfff" for word in words for char in word or ""):
        raise ConfigError("an argument holds bytes that are not UTF-8 text, which no recipe can hold; type it again")
    task = None
    if not any(words[1:]) and sys.stdin.isatty() and sys.stderr.isatty():
        from p2prl.cli.recipe.wizard import ask_wishes

        name, origin, model, task, cards = ask_wishes(ctx, name, out)
        tries = tries is not False
    if name is None:
        raise click.UsageError(
            "Missing argument 'NAME'. In a terminal, `p2prl recipe new` without options asks for it.", ctx
        )
    if environment is not None:
        task = task_section(ctx, environment, checked_params(parse_params(params)))
    elif params:
        raise ConfigError("--param belongs to --env NAME. Write both")
    path = out or Path(f"{name}.toml")
    check_free(path)
    found = _find(ctx, origin or (FOR_HUB if (model or "").startswith("hf:") else FOR_BUILTIN))
    made = _write(ctx, path, found, {"name": name, "environment": task}, model, cards, given, template_options)
    echo(f"Wrote {path} (swarm id {made.swarm_id.hex()}).")
    if made.swarm_id == found[0].swarm_id:
        echo(f"It has the settings of the recipe {found[0].name}: nodes that know that one show its name.", err=True)
    if tries:
        _try(ctx, path)
        return
    command = f"{home_of(ctx).command} recipe"
    file = shlex.quote(str(path))
    echo(f"Check that it runs here: {command} check {file}")
    echo(f"Find out whether the model can learn this, and the settings for it: {command} try {file} --write")


def _write(
    ctx: click.Context, path: Path, found: "tuple[Recipe, str]", values: dict[str, Any], model: str | None,
    cards: str | None, given: Sequence[str], template_options: Sequence[str] = (),
) -> "Recipe":  # fmt: skip
    """Make the recipe's text, check it and write it."""
    import tomlkit

    from p2prl import recipe as recipes
    from p2prl.node.base_model import try_objective

    before = found[0]
    document = _starting_document(found, model, parse_params(given))
    document.update({key: value for key, value in values.items() if value is not None})
    if model is not None:
        check_source(model)
    is_new_task = values["environment"] is not None
    if is_new_task and before.objective.step_unsolved:  # a task may be long, or never give 1
        for key, value in (("step_size", "segments"), ("solved", "best")):
            document.setdefault("objective", {}).setdefault(key, value)
    _set(document, given)
    if cards is not None:
        model = _fit(ctx, recipes.parse(tomlkit.dumps(document), str(path)), document, model, cards)
    learner = document.get("learner")
    if isinstance(learner, dict) and learner.get("training") == "lora" and before.learner.training != "lora":
        learner.setdefault("part_share", 1.0)  # thinned adapters learn less
    set_model(document, model, home_of(ctx), template_options, parse_params(given))
    text = tomlkit.dumps(document)
    if model not in (None, before.model.source) or is_new_task:
        text = re.sub(r"\A(#.*\n|\s*\n)*", "", text)  # a comment at the top is on the old model and task
        text = f"# {_title(recipes.parse(text, str(path)))}\n{text}"
    made = recipes.parse(text, str(path))
    if made.objective != before.objective and given:
        asyncio.run(try_objective(made))
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise ConfigError(f"can't write {path}: {error.strerror}. Choose another file with --out") from error
    return made


def _starting_document(found: "tuple[Recipe, str]", model: str | None, given: dict[str, Any]) -> "TOMLDocument":
    """Return the origin's text, with an optimiser and a rate that suit the model.

    A starting recipe gets the default objective, unless the user names another.
    """
    from p2prl import recipe as recipes

    before, text = found
    is_other = given.get("objective.name") not in (None, before.objective.name)
    is_starting = not is_other and any(before == recipes.find(name)[0] for name in STARTING)
    document = as_new((before, re.sub(r"(#.*\n)*\[objective]\n(\w.*\n)*", DEFAULT, text) if is_starting else text))[1]
    for key in ("clip", "options") if is_other else ():  # they belong to the old objective
        document.get("objective", {}).pop(key, None)
    was_tiny, is_tiny = (
        source.startswith("builtin:") for source in (before.model.source, model or before.model.source)
    )
    if was_tiny and not is_tiny:
        is_lora = given.get("learner.training", before.learner.training) == "lora"
        document.setdefault("learner", {}).update(optimiser="adamw", learning_rate=LORA_RATE if is_lora else SMALL_RATE)
    elif is_tiny and is_starting and given.get("learner.optimiser") != "adamw":
        document.setdefault("learner", {}).update(TINY_LEARNER)
    return document


def _title(recipe: "Recipe") -> str:
    """Return what the page of a node says about the swarm."""
    model = re.sub(r"^.*[:/]|(@|==|#).*$", "", recipe.model.source)
    tasks = ", ".join(
        re.sub(r"^.*:|\.\w+$", "", member.name).replace("_", " ") for member in recipe.environment.members
    )
    return f"{model} learns {tasks}."


def _fit(ctx: click.Context, recipe: "Recipe", document: "TOMLDocument", model: str | None, cards: str) -> str | None:
    """Change how the recipe trains, as its computers need it. Returns the model's source, with 4 bits where they help."""
    from p2prl.cli.recipe.gpus import fit, fit_text, parse_cards
    from p2prl.models.load import ROUNDED
    from p2prl.models.shape import find_shape

    source = model or recipe.model.source
    shape = find_shape(source, home_of(ctx).models)
    found = fit(recipe, shape, parse_cards(cards))
    section = document.setdefault("learner", {})
    fitted = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=found.changes)})
    rate = rate_for(fitted.model_copy(update={"model": recipe.model.model_copy(update={"source": source})}), shape.size)
    proposals = [
        Proposal(f"learner.{key}", value, "so that these computers can learn") for key, value in found.changes.items()
    ]
    for key, value, why in changes(recipe, [*proposals, rate]):
        section[key.partition(".")[2]] = value
        echo(f"{key} = {value}: {why}")
    echo(f"What the computers will do:\n{fit_text(found)}")
    return source + ROUNDED if found.is_rounded else model


def _try(ctx: click.Context, path: Path) -> None:
    """Try the tasks, write down what that says, and say how to start."""
    from p2prl import recipe as recipes

    recipe = recipes.load(path)
    echo(f"Now the model answers {NUM_TASKS} tasks here. Ctrl-C ends that early.", err=True)
    try:
        trial = try_recipe(ctx, recipe, NUM_TASKS)
    except (P2prlError, KeyboardInterrupt) as error:
        echo(f"\nThe trial gave no result{f': {error}' if str(error) else ''}. The recipe has the usual settings.")
        echo(
            f"To try it later, or on a larger computer: {home_of(ctx).command} recipe try {shlex.quote(str(path))} --write"
        )
    else:
        write_into(path, changes(recipe, trial.proposals))
        echo(trial_text(recipe, trial))
    echo(next_steps(ctx, str(path)))


def as_new(found: "tuple[Recipe, str]") -> "tuple[Recipe, TOMLDocument]":
    """Return the recipe with its text, to be changed: in the newest schema, and with its comments."""
    import tomlkit

    from p2prl import recipe as recipes

    before, text = found
    document = tomlkit.parse(text)
    document["schema"] = recipes.SCHEMA
    for key, value in recipes.older_defaults(before.schema_).items():  # what the older recipe means without saying it
        section, _, key = key.partition(".")
        document.setdefault(section, {}).setdefault(key, value)
    return before, document


def _find(ctx: click.Context, name: str) -> "tuple[Recipe, str]":
    from p2prl import recipe as recipes

    return recipes.find(name, (home_of(ctx).recipes,))


def _set(document: "TOMLDocument", given: Sequence[str]) -> None:
    for item, value in parse_params(given).items():
        section, dot, key = item.partition(".")
        table: Any = document.setdefault(section, {}) if dot else document
        if not isinstance(table, dict):
            raise ConfigError(f"{section} is not a section of a recipe. Write --set {section}=VALUE")
        if item == "objective.options" and isinstance(value, dict) and value:  # the clip suits those that are there
            table.setdefault(key, value).update(value)
        else:
            table[key if dot else section] = value
