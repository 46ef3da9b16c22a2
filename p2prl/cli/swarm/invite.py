"""`p2prl invite`: print the address that others join this swarm with."""

import click

from p2prl.api.node import attach
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo

REACH = {
    "yes": "It works from everywhere: others can reach your node from outside.",
    "no": "From outside your network, others reach your node only through other nodes that can be reached.",
    "unknown": "Whether it works from outside your network is not known yet: `p2prl status` will say it.",
}


@click.command()
@json_command
def invite(ctx: click.Context, as_json: bool) -> None:
    """Print the address that others join your swarm with."""
    node = attach(home_of(ctx))
    text = node.invite()
    swarm = node.status().swarm
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "invite": text, "swarm": swarm.id, "recipe": swarm.recipe})
    else:
        echo("Send this line to your friends. They get p2prl as you did, and type: p2prl run 'LINE'", err=True)
        echo(text)
        echo(REACH.get(swarm.reachability, REACH["unknown"]), err=True)
