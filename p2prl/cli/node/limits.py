"""`p2prl pause`, `resume` and `limits`: say when the node may work.

A running node obeys at once, and a stopped one at its next start.
"""

import time as clock
from collections.abc import Callable

import click

from p2prl.api.client import decode
from p2prl.cli.options import daemon_of, home_of, print_json, reading, wants_json
from p2prl.cli.render import echo, table
from p2prl.config import limits as rules
from p2prl.config.limits import Limits
from p2prl.core.pause import read_limits, report, save_limits
from p2prl.errors import NoDaemon
from p2prl.telemetry.status import LimitsReport


@click.command()
@click.argument("time", nargs=-1)
@reading
def pause(ctx: click.Context, time: tuple[str, ...], as_json: bool) -> None:
    """Pause the node: it generates no rollouts, trains nothing and downloads no versions, and its memory is free.

    TIME is a duration such as 2h, or `until 22:00`. Without it, the pause lasts until `p2prl resume`. A leader hands over
    to another node first.
    """
    text = " ".join(time)
    now = _tell(ctx, "pause", {"time": text}, lambda found: rules.paused(found, text, clock.time()))
    _show(ctx, now, as_json, "The node is paused: {}.")


@click.command()
@reading
def resume(ctx: click.Context, as_json: bool) -> None:
    """End the pause. The limits of `p2prl limits` still apply."""
    now = _tell(ctx, "resume", {}, rules.resumed)
    _show(ctx, now, as_json, "Your pause is over, but a limit still pauses the node: {}.", "The node works again.")


def _options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each limit."""
    for name, (text, example) in reversed(rules.HELP.items()):
        command = click.option(f"--{name.replace('_', '-')}", metavar=f"'{example}'", help=text)(command)
    return command


@click.command()
@_options
@reading
def limits(ctx: click.Context, as_json: bool, **options: str | None) -> None:
    """Show the node's limits, or set some of them: they apply at once, and after a restart. `off` takes one away."""
    changes = {name: text for name, text in options.items() if text is not None}
    now = _tell(ctx, "limits", changes or None, lambda found: rules.changed(found, changes))
    if wants_json(ctx, as_json):
        print_json(now)
        return
    rows = [(each.name.replace("_", "-"), each.value or "off", each.text) for each in now.limits]
    echo(table(("LIMIT", "VALUE", "MEANING"), rows))
    for each in now.limits:
        if each.note and each.value:
            echo(f"{each.name.replace('_', '-')}: {each.note}")
    if now.rests:
        echo(f"The node is paused: {now.rests}.")


def _tell(
    ctx: click.Context, path: str, body: dict[str, str] | None, change: Callable[[Limits], Limits]
) -> LimitsReport:
    """Ask the running node for the change, or make it in the home of one that does not run. Body None: only read."""
    try:
        daemon = daemon_of(ctx)
        path = f"/api/v1/{path}"
        return decode(daemon.get(path) if body is None else daemon.post(path, body), LimitsReport)
    except NoDaemon:
        home = home_of(ctx)
        if home.options and not home.state.is_dir():  # a mistyped --home must not seem to pause a node
            raise
        made = change(read_limits(home.limits_file))
        if body is not None:
            home.create()
            save_limits(home.limits_file, made)
            echo("No node is running now. This applies from its next start.", err=True)
        return report(made, rest=rules.decide(made, rules.Facts(), clock.time()))


def _show(ctx: click.Context, now: LimitsReport, as_json: bool, rests: str, works: str = "") -> None:
    if wants_json(ctx, as_json):
        print_json(now)
    else:
        echo(rests.format(now.rests) if now.rests else works)
