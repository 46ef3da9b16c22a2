"""`p2prl invite`: print the address that others join this swarm with.

In: GET /api/v1/status. Out: p2prl://SWARM_ID?peer=MULTIADDR.
"""

import click

from p2prl.cli.options import daemon_of, print_json, reading, wants_json
from p2prl.cli.render import echo
from p2prl.errors import P2prlError
from p2prl.peers.invites import Invite, invite_text
from p2prl.telemetry.status import Status

REACH = {
    "yes": "It works from everywhere: others can reach your node from outside.",
    "no": "From outside your network, others reach your node only through other nodes that can be reached.",
    "unknown": "Whether it works from outside your network is not known yet: `p2prl status` will say it.",
}


@click.command()
@reading
def invite(ctx: click.Context, as_json: bool) -> None:
    """Print the address that others join your swarm with."""
    swarm = daemon_of(ctx).read("/api/v1/status", Status).swarm
    if not swarm.addresses:
        raise P2prlError("the node is still connecting and has no address yet. Try again in a few seconds")
    text = invite_text(Invite(bytes.fromhex(swarm.id), swarm.addresses))
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "invite": text, "swarm": swarm.id, "recipe": swarm.recipe})
    else:
        echo("Send this line to your friends. They get p2prl as you did, and type: p2prl run 'LINE'", err=True)
        echo(text)
        echo(REACH.get(swarm.reachability, REACH["unknown"]), err=True)
