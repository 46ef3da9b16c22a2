"""`p2prl pause`, `resume` and `limits`: say when the node may work.

A running node obeys at once, and a stopped one at its next start.
"""

import time as clock
from collections.abc import Callable

import click

from p2prl.api.client import decode, is_starting
from p2prl.cli.options import daemon_of, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, table
from p2prl.config import limits as rules
from p2prl.config.limits import Limits
from p2prl.core.pause import NOT_NEEDED, read_limits, report, save_limits
from p2prl.errors import NoDaemon
from p2prl.telemetry.status import LimitsReport


@click.command()
@click.argument("time", nargs=-1)
@json_command
def pause(ctx: click.Context, time: tuple[str, ...], as_json: bool) -> None:
    """Pause the node: it generates no rollouts, trains nothing and downloads no versions. The model's memory is freed.

    TIME is a duration such as 2h, or `until 22:00`. Without it, the pause lasts until `p2prl resume`. A leader hands over
    to another node first.
    """
    text = " ".join(time)
    state = _apply(ctx, "pause", {"time": text}, lambda current: rules.paused(current, text, clock.time()))
    _show(ctx, state, as_json, "The node is paused: {}.")


@click.command()
@json_command
def resume(ctx: click.Context, as_json: bool) -> None:
    """End the pause. The limits of `p2prl limits` still apply."""
    state = _apply(ctx, "resume", {}, rules.resumed)
    cause = "the node still rests" if state.rests == NOT_NEEDED.why else "a limit still pauses the node"
    _show(ctx, state, as_json, f"Your pause is over, but {cause}: {{}}.", "The pause is over.")


def _options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each limit."""
    for name, (text, example) in reversed(rules.HELP.items()):
        command = click.option(f"--{name.replace('_', '-')}", metavar=f"'{example}'", help=text)(command)
    return command


@click.command()
@_options
@json_command
def limits(ctx: click.Context, as_json: bool, **options: str | None) -> None:
    """Show or set the limits on when the node works.

    A change applies at once, and is kept after a restart. The value `off` removes a limit.
    """
    changes = {name: text for name, text in options.items() if text is not None}
    state = _apply(ctx, "limits", changes or None, lambda current: rules.changed(current, changes))
    if wants_json(ctx, as_json):
        print_json(state)
        return
    rows = [(row.name.replace("_", "-"), row.value or "off", row.text) for row in state.limits]
    echo(table(("LIMIT", "VALUE", "MEANING"), rows))
    for row in state.limits:
        if row.note and row.value:
            echo(f"{row.name.replace('_', '-')}: {row.note}")
    if state.rests:  # why the node is paused; "" if it isn't
        echo(f"The node is paused: {state.rests}.")


def _apply(
    ctx: click.Context, path: str, body: dict[str, str] | None, change: Callable[[Limits], Limits]
) -> LimitsReport:
    """Send the change to the running node, or save it to disk if none is running. With `body` None, only read."""
    try:
        daemon = daemon_of(ctx)
        route = f"/api/v1/{path}"
        return decode(daemon.get(route) if body is None else daemon.post(route, body), LimitsReport)
    except NoDaemon:
        home = home_of(ctx)
        folder = home.state.parent
        is_new = bool(home.options) and not folder.is_dir()
        if is_new and (path != "limits" or body is None):  # a mistyped --home must not seem to pause a node
            raise NoDaemon(
                f"no node is running in {folder}: that folder does not exist. Check the spelling of --home"
            ) from None
        updated = change(read_limits(home.limits_file))
        if body is not None:
            home.create()
            save_limits(home.limits_file, updated)
            if is_new:
                echo(f"Created a new home in {folder}. If you meant an existing node, check --home.", err=True)
            if is_starting(home):
                echo(
                    "The node does not answer now, perhaps because it is starting. This applies once it runs.", err=True
                )
            else:
                echo("No node is running now. This applies from its next start.", err=True)
        # Without a node there are no sensor readings, so only a manual pause and the working hours count.
        return report(updated, rest=rules.decide(updated, rules.SensorReadings(), clock.time()))


def _show(ctx: click.Context, state: LimitsReport, as_json: bool, paused_text: str, running_text: str = "") -> None:
    if wants_json(ctx, as_json):
        print_json(state)
    else:
        echo(paused_text.format(state.rests) if state.rests else running_text)
