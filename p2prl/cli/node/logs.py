"""`p2prl logs`: the daemon's newest log lines, from its memory; without a daemon, the name of its log file."""

import sys

import click

from p2prl.api.client import decode
from p2prl.cli.options import daemon_of, home_of, json_command, print_json, wants_json
from p2prl.errors import NoDaemon
from p2prl.telemetry.logs import LEVELS, LogLine, text_of

UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option("--level", type=click.Choice(LEVELS), default="debug", help="Only lines this serious or worse.")
@click.option("--component", default="", metavar="NAME", help="Only lines of this component, such as hivemind.")
@click.option("--since", "since_text", default="", metavar="TIME", help="Only newer lines: 30s, 10m, 2h, 1d.")
@click.option("-n", "--lines", default=100, show_default=True, type=click.IntRange(1, 1000), help="How many lines.")
@json_command
def logs(
    ctx: click.Context, follow: bool, level: str, component: str, since_text: str, lines: int, as_json: bool
) -> None:
    """Show the node's newest log lines."""
    query = {"level": level, "component": component, "since_s": seconds_of(since_text), "limit": lines}
    try:
        daemon = daemon_of(ctx)
        newest = daemon.read("/api/v1/logs", list[LogLine], **query)
    except NoDaemon as error:
        file = home_of(ctx).log_file
        raise NoDaemon(f"{error}. The log of the last one: {file}" if file.is_file() else str(error)) from None
    as_json = wants_json(ctx, as_json)
    for line in newest:
        show(ctx, line, as_json)
    for kind, data in daemon.events("log") if follow else ():
        if kind != "log":
            click.echo("(some lines were lost)", err=True)
            continue
        line = decode(data, LogLine)
        if LEVELS.index(line.level) >= LEVELS.index(level) and component in ("", line.component):
            show(ctx, line, as_json)


def show(ctx: click.Context, line: LogLine, as_json: bool) -> None:
    if as_json:
        print_json(line)
    else:
        click.echo(text_of(line, colour=ctx.color is not False and sys.stdout.isatty()))


def seconds_of(text: str) -> float:
    """10m -> 600; "" -> 0 (any time)."""
    try:
        return float(text[:-1]) * UNITS[text[-1]] if text else 0.0
    except (ValueError, KeyError):
        raise click.BadParameter(f"{text!r} is not like 30s, 10m, 2h or 1d", param_hint="--since") from None
