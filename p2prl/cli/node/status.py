"""`p2prl status`, `peers` and `web`: look at a running node.

The login code of `web` works once, for a minute. It is in the URL's fragment, which stays out of logs and referrers.
"""

import json
import os
import shutil
import sys
import webbrowser
from datetime import UTC, datetime

import click
import msgspec

from p2prl.api.client import Daemon, decode
from p2prl.api.node import Node
from p2prl.cli.options import daemon_of, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, peers_notes, peers_text, status_text
from p2prl.errors import P2prlError
from p2prl.telemetry.status import Status, Usage

UNHEALTHY = 4


@click.command()
@click.option("--watch", is_flag=True, help="Show each change, until Ctrl-C.")
@click.option("--check", is_flag=True, help="Exit with 4 when something is wrong.")
@json_command
def status(ctx: click.Context, watch: bool, check: bool, as_json: bool) -> None:
    """Show what this node is doing, in one screen."""
    daemon = daemon_of(ctx)
    as_json = wants_json(ctx, as_json)
    reply = daemon.get("/api/v1/status")
    show(daemon, reply, as_json)
    if watch:
        for kind, data in daemon.events("status"):
            # Events never have the invite's secrets.
            reply = data if kind == "status" and not as_json else daemon.get("/api/v1/status")
            if not as_json:
                click.clear()
            show(daemon, reply, as_json)
    latest = decode(reply, Status)
    if check and (latest.health or latest.state.now == "degraded"):  # `health` lists problems
        ctx.exit(UNHEALTHY)


def show(daemon: Daemon, reply: bytes, as_json: bool) -> None:
    if as_json:
        print_json(reply)
    else:
        current = decode(reply, Status)
        gpus = decode(daemon.get("/api/v1/usage"), Usage).gpus if current.node.accelerator_bytes else ()
        echo(status_text(current, datetime.now(UTC), sum(gpu.watts or 0.0 for gpu in gpus)))


ORDERS = {
    "latency": lambda row: float("inf") if row.rtt_s is None else row.rtt_s,
    "contribution": lambda row: (-row.run_groups, -(row.share or 0.0), -row.groups),
}


@click.command()
@click.argument("peer", required=False)
@click.option("--sort", type=click.Choice(list(ORDERS)), help="Nearest first, or biggest contribution first.")
@json_command
def peers(ctx: click.Context, peer: str | None, sort: str | None, as_json: bool) -> None:
    """List the peers this node knows, or only those whose id or name begins with PEER.

    STATE says who is online, and whether the connection is direct or relayed. RUN is a peer's part of the whole run's
    training data, and SHARE its part of the recent steps'. STALENESS is how many steps its version is behind.

    ACCEPTED and REFUSED count the groups that this node has checked since it started. TRUST falls with each refused group,
    and a peer with too little trust is ignored for some hours. FAULTS counts signs of cheating, such as false rewards.
    """
    node = Node(home_of(ctx))
    rows = node.peers()
    if peer:
        rows = [row for row in rows if row.peer_id.startswith(peer) or row.name.startswith(peer)]
        if not rows:
            raise P2prlError(f"no peer's id or name begins with {peer!r}. See them all: p2prl peers")
    rows.sort(key=ORDERS[sort] if sort else lambda row: (row.presence != "online", row.is_absent))
    if wants_json(ctx, as_json):
        print_json(msgspec.json.encode(rows))
    else:
        width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
        echo(peers_text(rows, width) if rows else "no peers yet")
        for note in peers_notes(node.status()) if rows else ():
            echo(note, err=True)


@click.command()
@click.option("--print-url", is_flag=True, help="Only print the address.")
@json_command
def web(ctx: click.Context, print_url: bool, as_json: bool) -> None:
    """Open this node's page in a browser, logged in."""
    daemon = daemon_of(ctx)
    login = json.loads(daemon.post("/api/v1/login-code"))
    url = f"{daemon.url}/login#{login['code']}"
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "url": url, "expires_in_s": login["expires_in_s"]})
        return
    echo(url)
    if not print_url and not (has_screen() and webbrowser.open(url)):
        echo(f"Open this address in a browser on this machine within {login['expires_in_s']:.0f} s.", err=True)


def has_screen() -> bool:
    if not sys.stdout.isatty():
        return False
    return sys.platform != "linux" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))
