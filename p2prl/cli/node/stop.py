"""`p2prl stop`: ask the daemon to finish its work, and wait until its process is gone."""

import time

import click

from p2prl.api.node import Node
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo


@click.command()
@click.option(
    "--timeout", "timeout_s", default=60.0, show_default=True, type=click.FloatRange(0, 3600),
    help="Seconds to finish work in progress; 0: stop at once.",
)  # fmt: skip
@json_command
def stop(ctx: click.Context, timeout_s: float, as_json: bool) -> None:
    """Stop the node. Work in progress is finished first, and another node takes over if this one leads."""
    node = Node(home_of(ctx))
    started = time.monotonic()
    node.stop(timeout_s)
    took_s = time.monotonic() - started
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "pid": node.pid, "stopped": True, "took_s": round(took_s, 3)})
    else:
        echo(f"The node has stopped (after {took_s:.1f} s).")
