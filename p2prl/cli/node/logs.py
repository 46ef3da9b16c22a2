"""`p2prl logs`: the daemon's newest log lines, from its memory; without a daemon, from its log file."""

import sys
import time

import click

from p2prl.api.client import decode
from p2prl.cli.options import daemon_of, home_of, json_command, print_json, wants_json
from p2prl.errors import NoDaemon
from p2prl.telemetry.logs import LEVELS, LogLine, read_log, text_of
from p2prl.telemetry.status import rfc3339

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
    """Show the node's newest log lines. For a stopped node, they come from its log file, and the exit code is 3."""

    def is_wanted(line: LogLine) -> bool:
        return LEVELS.index(line.level) >= LEVELS.index(level) and component in ("", line.component)

    as_json = wants_json(ctx, as_json)
    query = {"level": level, "component": component, "since_s": seconds_of(since_text), "limit": lines}
    try:
        daemon = daemon_of(ctx)
        newest = daemon.read("/api/v1/logs", list[LogLine], **query)
    except NoDaemon as error:
        file = home_of(ctx).log_file
        if not file.is_file():
            raise
        since = rfc3339(max(0.0, time.time() - seconds_of(since_text))) if since_text else ""
        for line in [line for line in read_log(file) if is_wanted(line) and line.t >= since][-lines:]:
            show(ctx, line, as_json)
        raise NoDaemon(f"{error}. The log of the last one: {file}") from None
    for line in newest:
        show(ctx, line, as_json)
    for kind, data in daemon.events("log") if follow else ():
        if kind != "log":
            click.echo("(some lines were lost)", err=True)
            continue
        line = decode(data, LogLine)
        if is_wanted(line):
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
    except ValueError, KeyError:
        raise click.BadParameter(f"{text!r} is not like 30s, 10m, 2h or 1d", param_hint="--since") from None
