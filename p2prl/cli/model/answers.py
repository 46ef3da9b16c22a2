"""`p2prl answers`: show completions that the model was trained on."""

from contextlib import suppress
from datetime import datetime

import click
import msgspec

from p2prl.api.client import no_daemon
from p2prl.cli.options import daemon_of, home_of, json_command, print_json, run_option, wants_json
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.environments.display import Reading, TrainedSample
from p2prl.errors import NoDaemon


class Titled(msgspec.Struct, frozen=True):
    title: str = ""  # of the recipe


@click.command()
@click.option("--best", "order", flag_value="best", help="Show the groups with the highest mean reward first.")
@click.option("--worst", "order", flag_value="worst", help="Show the groups with the lowest mean reward first.")
@click.option("--version", "step", type=click.IntRange(min=0), metavar="N", help="Only completions of version N.")
@click.option("--beside", type=click.IntRange(min=0), metavar="N", help="Compare with version N on held-out prompts.")
@click.option("--peer", default="", metavar="PEER", help="Only groups of the peer whose id or name starts with this.")
@click.option("--task", default="", metavar="TEXT", help="Only groups with this in the prompt or a completion.")
@click.option(
    "--count", default=4, show_default=True, type=click.IntRange(1, 64), help="The number of prompts to show."
)
@run_option
@json_command
def answers(
    ctx: click.Context, order: str | None, step: int | None, beside: int | None, peer: str, task: str, count: int,
    run: str, as_json: bool,
) -> None:  # fmt: skip
    """Read completions that the model was trained on, with their rewards, the newest first.

    Learners keep up to 64 groups of each version, for as long as there is room. This command shows the groups that
    are stored in your home and, while your node runs, those of the leader.

    --beside 0 shows the model's completions before the training and now, prompt by prompt.
    """
    if beside is not None and (order or peer):
        raise click.UsageError("--beside shows fixed prompts: leave out --best, --worst and --peer", ctx)
    query = {"order": order or "newest", "peer": peer, "task": task, "limit": count}
    query |= {name: value for name, value in (("step", step), ("beside", beside)) if value is not None}
    reply = None
    title = ""
    if not run:
        with suppress(NoDaemon):
            reply = daemon_of(ctx).read("/api/v1/answers", Reading, **query)
            title = daemon_of(ctx).read("/api/v1/recipe", Titled).title
    if reply is None:
        from p2prl.operations.runs.reading import AnswersRequest, stored_answers

        if not run and not home_of(ctx).last_recipe.exists():
            raise no_daemon(home_of(ctx))
        reply = stored_answers(home_of(ctx), AnswersRequest(run=run, **query), Terminal())
    if wants_json(ctx, as_json):
        print_json({"schema": 1} | msgspec.to_builtins(reply))
        return
    if title:
        echo(f"Task: {title}", err=True)
    if reply.groups:
        from p2prl.cli.recipe.generate import printer

        show = printer(ctx.color)
        for group in reply.groups:
            show(group.shown, title_of(group))  # `shown`: the group decoded to text
    if reply.note or not reply.groups:
        echo(reply.note or "no such completions yet")


def title_of(group: TrainedSample) -> str:
    try:
        at = datetime.fromtimestamp(group.at).strftime("%Y-%m-%d %H:%M")
    except ValueError, OverflowError, OSError:  # a worker's clock may say anything
        at = "?"
    return f"version {group.version}, by {group.name}, {at}"
