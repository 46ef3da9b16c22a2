"""`p2prl invite`: print the address that others join this swarm with."""

import time

import click

from p2prl.api.client import is_starting
from p2prl.api.node import Node, attach
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.errors import NoDaemon
from p2prl.runtime.paths import Home

LAUNCH_S = 5.0  # for a node that was just launched to take its home
POLL_S = 0.3
REACH = {
    "yes": "It works from everywhere: others can reach your node from outside.",
    "no": "From outside your network, others reach your node only through other nodes that can be reached.",
    "unknown": "Whether it works from outside your network is not known yet: `p2prl status` will tell you.",
}


@click.command()
@json_command
def invite(ctx: click.Context, as_json: bool) -> None:
    """Print an invite, with which others can join your swarm.

    If the node is still starting, this waits for it.
    """
    node = _started_node(home_of(ctx))
    text = node.invite()
    swarm = node.status().swarm
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "invite": text, "swarm": swarm.id, "recipe": swarm.recipe})
    else:
        echo("Send the line below to your friends. They install p2prl, and then run: p2prl run 'LINE'", err=True)
        echo(text)
        echo(REACH.get(swarm.reachability, REACH["unknown"]), err=True)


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
