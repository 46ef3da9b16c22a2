"""`p2prl env`: list environments, show their prompts, score completions, check a recipe's environment.

Environments run in a child process (`inspection`), with a node's limits.
"""

import os
import tomllib
from collections.abc import Sequence
from datetime import date, time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import choose_recipe, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, format_duration, table
from p2prl.cli.terminal import Terminal
from p2prl.data.files import HUB_PREFIX
from p2prl.environments import inspection
from p2prl.errors import ConfigError
from p2prl.operations.inputs.data import store_data
from p2prl.operations.inputs.task import checked_params
from p2prl.operations.inspector import ask_inspector
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.environments.inspection import CheckReply
    from p2prl.environments.spec import Spec

set_option = click.option(
    "--param", "--set", "assignments", multiple=True, metavar="KEY=VALUE", help="Set a parameter, written as in TOML."
)


@click.group()
def env() -> None:
    """List environments, show their prompts, score completions."""


@env.command("list")
@json_command
def show_all(ctx: click.Context, as_json: bool) -> None:
    """List every environment on this machine, as SOURCE:NAME."""
    environments = ask_inspector(
        home_of(ctx), inspection.ListQuestion(_folders(ctx)), inspection.ListReply
    ).environments
    if wants_json(ctx, as_json):
        print_json(environments)
    else:
        rows = [(entry.name, entry.version, entry.about) for entry in environments]
        echo(table(("NAME", "FROM", ""), rows))


@env.command()
@click.argument("name")
@click.option("--count", default=3, show_default=True, type=click.IntRange(1, 100), help="Number of prompts.")
@click.option(
    "--images",
    "folder",
    type=click.Path(path_type=Path),
    metavar="FOLDER",
    help="Write a recipe's images, as its model gets them.",
)
@set_option
@consent_option
@json_command
def show(
    ctx: click.Context,
    name: str,
    count: int,
    folder: Path | None,
    assignments: tuple[str, ...],
    trust_code: bool | None,
    as_json: bool,
) -> None:
    """Show some prompts of NAME with reference answers, its parameters, and a data file's hash.

    If NAME is a recipe's file, show its first prompt as the model sees it, and call its reward functions on a completion.
    """
    if name.endswith(".toml"):
        if assignments:
            raise ConfigError("a recipe has its own parameters. Leave out --param, or name the data file")
        _show_recipe(ctx, name, trust_code, as_json, folder, count)
        return
    if folder:
        raise ConfigError(
            "the model decides on an image's size, so --images needs a recipe. Write one with `p2prl recipe new`"
        )
    reply = ask_inspector(
        home_of(ctx), inspection.ShowQuestion(_spec(ctx, name, assignments), count), inspection.ShowReply
    )
    if wants_json(ctx, as_json):
        print_json(reply_of(reply))
        return
    prompts = "any number of prompts" if reply.num_prompts is None else f"{reply.num_prompts} training prompts"
    echo(f"{reply.name}  {reply.version}  {prompts}")
    if reply.turns:
        echo("it is multi-turn: a recipe sets [environment] max_turns")
    if reply.unsafe:  # why its prompts differ between machines
        echo(f"not the same everywhere: {reply.unsafe}; a recipe needs same_python")
    if reply.data_hash:
        echo(f'hash = "{reply.data_hash}"')
    for note in reply.notes:
        echo(f"! {escape(note)}")
    for prompt in (*reply.prompts, reply.held_out):
        title = prompt.index if prompt in reply.prompts else "a test prompt (held out)"
        echo(f"\n--- {title}\n{prompt.prompt}", verbatim=True)
        for turn, answer in enumerate(prompt.answers):
            reward_text = f", reward {prompt.reward}" if turn == len(prompt.answers) - 1 else ""
            echo(f"--- reference answer{reward_text}\n{answer}", verbatim=True)
            if turn < len(prompt.said):  # `said`: the environment's replies
                echo(f"--- reply\n{prompt.said[turn]}", verbatim=True)
    if reply.parameters:
        echo("\nparameters:\n  " + "\n  ".join(map(escape, reply.parameters)))


@env.command()
@click.argument("name")
@click.argument("index", type=click.IntRange(0, 2**53))
@click.argument("answer", nargs=-1, required=True)
@set_option
@json_command
def score(
    ctx: click.Context, name: str, index: int, answer: tuple[str, ...], assignments: tuple[str, ...], as_json: bool
) -> None:
    """Score ANSWER, a completion of prompt INDEX of NAME. Give one ANSWER per turn if NAME is multi-turn.

    Write -- before an ANSWER that begins with a minus: env score chain_sum 0 -- -5.
    """
    reply = ask_inspector(
        home_of(ctx), inspection.ScoreQuestion(_spec(ctx, name, assignments), index, answer), inspection.ScoreReply
    )
    if wants_json(ctx, as_json):
        print_json(reply_of(reply))
        return
    for environment_turn in reply.said:
        echo(f"--- reply\n{environment_turn}", verbatim=True)
    echo(f"{reply.reward:g}  {escape(reply.detail)}")


@env.command()
@click.argument("recipe")
@consent_option
@json_command
def check(ctx: click.Context, recipe: str, trust_code: bool | None, as_json: bool) -> None:
    """Sample 100 prompts of RECIPE's environment, score right and wrong answers, and time it.

    "baselines" are the rewards of trivial completions, such as a copy of the prompt. High ones invite reward hacking.

    The exit code is 1 if there is a problem.
    """
    from p2prl.operations.checks.reward_baselines import check_task
    from p2prl.operations.upgrade import upgraded

    current, _ = upgraded(home_of(ctx), *choose_recipe(home_of(ctx), recipe), Terminal())
    reply = check_task(home_of(ctx), current, recipe, trust_code, Terminal())
    if wants_json(ctx, as_json):
        print_json(reply_of(reply))
    else:
        echo(check_text(reply))
    if reply.problems:
        ctx.exit(1)


def _show_recipe(
    ctx: click.Context, name: str, trust_code: bool | None, as_json: bool, folder: Path | None, count: int
) -> None:
    from p2prl.operations.checks.first_look import look_at_recipe, write_images

    look = look_at_recipe(home_of(ctx), name, trust_code, Terminal())
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **msgspec.to_builtins(look)})
    else:
        echo(str(look), verbatim=True)
    if folder:
        write_images(home_of(ctx), name, count, folder, Terminal())
    if look.completion is not None and look.reward is None:
        ctx.exit(1)


def check_text(reply: CheckReply) -> str:
    reference_text = "none is known" if reply.reference < 0 else f"{reply.reference:.3f} on average"
    reference_text += f", in up to {reply.num_turns} turns" if reply.num_turns > 1 else ""
    counts = "  ".join(f"{number} from {name}" for name, number in sorted(reply.members.items()))
    rows = [
        ("environment", f"{reply.name}  {reply.version}"),
        ("sampled", counts),
        ("prompts", f"{reply.num_distinct} different, the longest of {reply.longest_characters} characters"),
        ("right answers", reference_text),
        ("wrong answers", f"{reply.wrong:.3f} on average"),
        ("baselines", ",  ".join(f"{kind} {reward:.3f}" for kind, reward in reply.for_nothing.items())),
        (
            "time",
            f"{format_duration(reply.prompt_s)} a prompt, {format_duration(reply.reward_s)} a reward, "
            f"slowest {format_duration(reply.slowest_s)}",
        ),
    ]
    verdict = "ok"
    if reply.by_function:
        rows[3:] = [
            (name, ",  ".join(f"{kind} {value:.3f}" for kind, value in means.items()))
            for name, means in reply.by_function.items()
        ]
    elif reply.has_reward_code:
        verdict = "the prompts are ok"
        rows[3:] = [
            (
                "rewards",
                "come from the recipe's reward file, which was not checked; without tools, --trust-code does that",
            )
        ]
    lines = [f"{name:<14} {escape(text)}" for name, text in rows]
    return "\n".join(
        [*lines, *(f"! {escape(problem)}" for problem in reply.problems)] if reply.problems else [*lines, verdict]
    )


def reply_of(reply: msgspec.Struct) -> dict[str, Any]:
    """Return a reply as a command prints it: with the schema's number, without msgspec's type tag."""
    return {"schema": 1} | {name: value for name, value in msgspec.to_builtins(reply).items() if name != "type"}


def parse_params(assignments: Sequence[str]) -> dict[str, Any]:
    """Read KEY=VALUE, with VALUE written as in TOML; anything else is a text."""
    params: dict[str, Any] = {}
    for item in assignments:
        key, equals, value = item.partition("=")
        if not equals or not key.strip():
            raise ConfigError(f"{item!r} is not KEY=VALUE; write it like digits=3")
        try:
            parsed = tomllib.loads(f"value = {value}")
        except tomllib.TOMLDecodeError:
            parsed = {"value": value}
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"{key.strip()} has a value that can't be read: {error}; correct it") from None
        is_text = len(parsed) > 1 or isinstance(parsed["value"], (date, time))  # environments take dates as text
        params[key.strip()] = value if is_text else parsed["value"]
    return params


def _spec(ctx: click.Context, name: str, assignments: Sequence[str]) -> Spec:
    from p2prl.environments.spec import Member, Spec

    params = checked_params(parse_params(assignments))
    if name.startswith(HUB_PREFIX):
        stored = store_data(home_of(ctx), name, params, Terminal())
        return Spec((Member(stored.name, params=stored.params),), folders=_folders(ctx))
    file = os.path.expanduser(name.removeprefix("dataset:"))
    if os.path.isfile(file) or (os.path.isdir(file) and ("/" in file or name != file)):
        name = f"dataset:{os.path.abspath(file)}"
    return Spec((Member(name, params=params),), folders=_folders(ctx))


def _folders(ctx: click.Context) -> tuple[str, ...]:
    from p2prl.recipe import data_folders

    return tuple(map(str, data_folders((home_of(ctx).datasets,))))
