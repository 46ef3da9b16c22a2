"""`p2prl invite`: print the address that others join this swarm with."""

import time
from collections.abc import Callable

import click

from p2prl.api.client import is_starting
from p2prl.api.node import Node, attach
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.swarm.ipfs import TO_BE_FOUND, ask, ipfs_option
from p2prl.errors import NoDaemon
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM

LAUNCH_S = 5.0  # for a node that was just launched to take its home
POLL_S = 0.3
FOLLOW_S = 10.0  # for the node to notice the owner's answer
ANNOUNCE_S = 180.0
IPFS_IS_OFF = ("off", "undecided")


@click.command()
@ipfs_option
@json_command
def invite(ctx: click.Context, ipfs: bool | None, as_json: bool) -> None:
    """Print an invite, with which others can join your swarm.

    If the node is still starting, this waits for it. If others may be unable to reach it, this offers the IPFS network.
    """
    from p2prl.network.addresses import needs_ip6

    home = home_of(ctx)
    node = _started_node(home)
    swarm = node.status().swarm
    is_reachable = swarm.reachability == "yes" and not needs_ip6(swarm.addresses)
    if ipfs is not None:
        from p2prl.peers.meeting import save_consent

        save_consent(home, ipfs)
    elif swarm.ipfs == "undecided" and not is_reachable and not wants_json(ctx, as_json):
        ipfs = ask(home, TO_BE_FOUND) or None
    _await_ipfs(node, ipfs)
    text = node.invite()
    swarm = node.status().swarm
    if wants_json(ctx, as_json):
        facts = {"swarm": swarm.id, "recipe": swarm.recipe, "scope": swarm.invite_scope, "ipfs": swarm.ipfs}
        print_json({"schema": 1, "invite": text, **facts})
    else:
        echo(
            f"Send the line below to your friends. They install p2prl, and then run: {FRIENDS_PROGRAM} run 'LINE'",
            err=True,
        )
        echo(text)
        echo(swarm.invite_scope, err=True)


def _await_ipfs(node: Node, wanted: bool | None) -> None:
    """Wait until the node has followed the owner's answer, and until it is announced if it uses IPFS."""
    if wanted is not None and not _wait(lambda: (node.status().swarm.ipfs not in IPFS_IS_OFF) == wanted, FOLLOW_S):
        why = 'swarm.ipfs is false, swarm.host is a loopback address, or swarm.address is "relay"'
        echo(f"! IPFS stays off, since {why}." if wanted else "! IPFS stays on, since swarm.ipfs is true.", err=True)
    if node.status().swarm.ipfs == "connecting":
        echo("Announcing your node on the IPFS network, which may take a minute or two...", err=True)
        _wait(lambda: node.status().swarm.ipfs != "connecting", ANNOUNCE_S)


def _wait(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return holds


def _started_node(home: Home) -> Node:
    """Wait until the node has an address. Raises NoDaemon if none starts, or if it ends meanwhile."""
    deadline = time.monotonic() + LAUNCH_S
    has_said = False
    while True:
        try:
            node = attach(home)
            if node.status().swarm.addresses or not is_starting(home):
                return node
        except NoDaemon:
            if not is_starting(home) and time.monotonic() > deadline:
                raise
        if not has_said and is_starting(home):
            echo("The node is still starting. Waiting for its address...", err=True)
            has_said = True
        time.sleep(POLL_S)
