"""`p2prl recipe`: check and show recipes. `new`, `try` and `continue` have files of their own.

A recipe is a TOML file with a swarm's model, task and hyperparameters. Its hash is the swarm's id.
"""

import asyncio
import os
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2prl.cli.advice import names_the_run
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import choose_recipe, home_of, json_command, print_json, wants_json
from p2prl.cli.recipe.env import check_text, reply_of
from p2prl.cli.recipe.new import new
from p2prl.cli.recipe.successor import continue_, follow
from p2prl.cli.recipe.trial import try_
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.operations.inputs.model_checks import check_source
from p2prl.operations.inputs.task import task_section
from p2prl.operations.inspector import check_environment, check_prompts
from p2prl.operations.upgrade import check_may_train
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.environments.messages import Ready
    from p2prl.node.startup.base_model import PreparedModel
    from p2prl.operations.checks.model_probe import ModelProbe
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home


@click.group()
def recipe() -> None:
    """Make, check and change recipes: what a swarm trains, and how.

    All nodes of a swarm run the same recipe. NAME is a recipe's name or its file.
    """


recipe.add_command(new)
recipe.add_command(try_)
recipe.add_command(continue_)
recipe.add_command(follow)


@recipe.command("id")
@click.argument("name")
@json_command
def show_id(ctx: click.Context, name: str, as_json: bool) -> None:
    """Print the id of the recipe's swarm. Changing any value except the name changes the id."""
    loaded, _ = _find(ctx, name)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "recipe": loaded.name, "swarm": loaded.swarm_id.hex()})
    else:
        echo(loaded.swarm_id.hex())


@recipe.command()
@click.argument("name", required=False)
@json_command
def show(ctx: click.Context, name: str | None, as_json: bool) -> None:
    """List all recipes, or explain every value of one.

    For a recipe that was written here, this also says whether a value was given, inherited or a default, and why.
    """
    from p2prl import recipe as recipes

    if name is None:
        known = recipes.available((home_of(ctx).recipes,))
        titles = {
            recipe_name: known[recipe_name][0].partition("\n")[0].removeprefix("# ") for recipe_name in sorted(known)
        }
        if wants_json(ctx, as_json):
            print_json(list(titles))
        else:
            echo("\n".join(escape(f"{recipe_name:<18}  {title}") for recipe_name, title in titles.items()))
        return
    from p2prl.operations.defaults.explanations import explained, recall_choices

    loaded, _ = _find(ctx, name)
    values = loaded.model_dump(mode="json", by_alias=True)
    choices = recall_choices(home_of(ctx), loaded)
    if wants_json(ctx, as_json):
        sources = {key: {"source": each.source, "why": each.why} for key, each in choices.items()}
        print_json({"schema": 1, "swarm": loaded.swarm_id.hex(), "recipe": values, "sources": sources})
        return
    text = _explained(loaded, _without_none(values), {key: explained(each) for key, each in choices.items()})
    echo(f"# swarm id {loaded.swarm_id.hex()}\n{text}", nl=False, verbatim=True)


@recipe.command()
@click.argument("name", required=False, callback=names_the_run)
@json_command
def check(ctx: click.Context, name: str | None, as_json: bool) -> None:
    """Check that this machine can run a recipe.

    Without NAME, this checks the recipe that your node ran last. It tries the tasks and the training method, and tests
    whether this machine calculates the model's results correctly. Exits with code 2 when the recipe must be corrected.
    """
    from p2prl.founder_code.consent import stored_consent
    from p2prl.node.startup.base_model import prepare_base
    from p2prl.operations.checks.demonstration_check import check_demonstrations

    home = home_of(ctx)
    if not name and not home.last_recipe.is_file():
        raise click.UsageError("No recipe has run here yet. Give the name or the file of one.")
    loaded, _ = _find(ctx, name or str(home.last_recipe))
    check_may_train(home, name or loaded.name, loaded)
    check_source(loaded.model.source)
    model = asyncio.run(prepare_base(loaded, home, learns=True))
    checked = check_environment(home, loaded)
    for member in loaded.eval.sets:  # raises for a missing evaluation set, which a node would only skip
        task_section(home, member.name, member.params)
    ready, preview = asyncio.run(check_prompts(loaded, home))
    if loaded.awaits_warm_start(loaded.start.step):
        has_consent = loaded.has_reward_code and bool(stored_consent(home, loaded.reward.hash))
        check_demonstrations(home, loaded, Terminal(), runs_code=has_consent)
    probe = _probe(loaded, home, model, ready)
    warnings = [*probe.notes, *preview.too_long, *_warnings(loaded, home)]
    if wants_json(ctx, as_json):
        reply = {"environment": reply_of(checked), "warnings": [*checked.problems, *warnings]}
        reply["probe"] = {"engine": probe.engine, "engine_gap": probe.engine_gap, "trainer_gap": probe.trainer_gap}
        print_json({"schema": 1, "swarm": loaded.swarm_id.hex(), **reply})
        return
    echo(f"{loaded.name}: swarm id {loaded.swarm_id.hex()}\nmodel          {loaded.model.source}")
    for part, gap, detail in (("engine", probe.engine_gap, f" ({probe.engine})"), ("trainer", probe.trainer_gap, "")):
        if gap is not None:
            echo(f"{part:<15}log-probs within {gap:.0e} of plain transformers{escape(detail)}")
    echo(check_text(checked))
    for warning in warnings:
        echo(f"! {escape(warning)}")


@recipe.command()
@click.argument("name")
@consent_option
@json_command
def demonstrations(ctx: click.Context, name: str, trust_code: bool | None, as_json: bool) -> None:
    """Show all that the warm start of a recipe trains on.

    Each row is shown as the model sees it, with its trained tokens marked, or with the reason why it is left out.
    """
    from p2prl.operations.checks.demonstration_check import show_demonstrations

    rows = show_demonstrations(home_of(ctx), name, trust_code, Terminal())
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "demonstrations": msgspec.to_builtins(rows)})
        return
    for row in rows:
        remarks = (
            [f"Left out, as rows that {row.left_out}"]
            if row.left_out
            else [f"Such rows {each}" for each in row.warnings]
        )
        lines = (f"--- row {row.row}", *(f"! {remark}." for remark in remarks), row.marked_text)
        echo(escape("\n".join(filter(None, lines)), keep="\n\t"))


def _probe(recipe: Recipe, home: Home, model: PreparedModel, ready: Ready) -> ModelProbe:
    """Compare the engine's and the trainer's log-probs with plain transformers. `ready` has the tokenizer's special ids."""
    from p2prl import config as configs
    from p2prl.operations.checks.model_probe import probe_model

    settings, _ = configs.load(home.config_file, os.environ)
    return asyncio.run(probe_model(recipe, home, settings, model, ready.stop_ids, ready.pad_id, Terminal()))


def _find(ctx: click.Context, name: str) -> tuple[Recipe, str]:

    return choose_recipe(home_of(ctx), name)


def _warnings(loaded: Recipe, home: Home) -> list[str]:
    """Return warnings about settings that may not work on other machines, or that train poorly."""
    from p2prl.models.lora_rule import targets_warning

    warnings = [warning] if (warning := targets_warning(loaded.learner)) else []
    if loaded.model.source.startswith("folder:") and not loaded.model.files:
        warnings.append(
            "the model is a folder of this machine, which every node needs at the same path. Members get that of a recipe "
            "from `p2prl recipe new --model folder:PATH` from their peers"
        )
    # With several learners (a committee), each sends only the largest `part_share` of its gradient's entries.
    if loaded.learner.training == "lora" and loaded.learner.committee > 1 and loaded.learner.part_share < 1:
        warnings.append("adapters learn less from sparsified gradients: write part_share = 1.0 into [learner]")
    for member in loaded.environment.members:  # each environment of a mixture
        kind, colon, rest = member.name.partition(":")
        if not colon and member.name != "addition":
            warnings.append(
                f"{member.name} may mean another task elsewhere: write SOURCE:NAME, as `p2prl env list` does"
            )
        if kind == "dataset" and rest.startswith(("/", "~")):
            warnings.append(
                f"{member.name} is a path of this machine: write the file's name alone, and put the file into "
                f"{home.datasets}, from where members get it"
            )
    return warnings


def _explained(recipe: Recipe, values: dict[str, Any], sources: dict[str, str]) -> str:
    """Return the values as TOML, with each key's source and description as a trailing comment."""
    import tomlkit
    from tomlkit.items import AoT, Table

    from p2prl.runtime.toml_model import Section

    def describe(section: Section, table: Any, prefix: str) -> None:
        for name, field in type(section).model_fields.items():
            key = field.alias or name
            item = table.item(key) if key in table else None
            if isinstance(inner := getattr(section, name), Section) and isinstance(item, Table):
                describe(inner, item.value, f"{prefix}{key}.")
            elif field.description and item is not None and not isinstance(item, AoT | Table):
                item.comment(" ".join([*sources.get(prefix + key, "").split(), *field.description.split()]))

    text = tomlkit.parse(tomlkit.dumps(values))
    describe(recipe, text, "")
    return tomlkit.dumps(text)


def _without_none(value: Any) -> Any:
    """Replace None, which TOML can't say, by "none", which a recipe reads as None."""
    if isinstance(value, dict):
        return {key: _without_none(inner) for key, inner in value.items()}
    return "none" if value is None else value
