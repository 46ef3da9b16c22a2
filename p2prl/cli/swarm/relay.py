"""`p2prl relay`: connect members whose routers allow no direct connection."""

import asyncio
import os
import shlex
import signal
from collections.abc import Sequence

import click

from p2prl import config as configs
from p2prl.cli.options import home_of
from p2prl.cli.render import echo
from p2prl.errors import ConfigError
from p2prl.network.addresses import is_public, tcp_endpoint
from p2prl.node.relay import run_relay


@click.command()
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Change swarm.port, host or address.")
@click.pass_context
def relay(ctx: click.Context, overrides: tuple[str, ...]) -> None:
    """Pass on the traffic of members who can't connect to each other directly.

    Run it on a machine with a public address and an open TCP port. It needs no model and joins no swarm. Anybody who knows
    its address can use it.
    """
    home = home_of(ctx)
    config, _ = configs.load(home.config_file, os.environ, overrides)
    if config.swarm.address == "relay":
        raise ConfigError(
            'a relay can\'t hide behind other relays. Set swarm.address to "auto" or to its public address'
        )
    home.create()

    async def serve() -> None:
        stopping = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopping.set)
        await run_relay(home, config, _introduce, stopping)

    asyncio.run(serve())


def _introduce(addresses: Sequence[str]) -> None:
    address = max(addresses, key=is_public)
    port = tcp_endpoint(address)[1]
    echo(
        f"The relay runs at the address below, until Ctrl-C. This machine's firewall must let TCP port {port} in.",
        err=True,
    )
    echo(address)
    if not is_public(address):
        fix = f"--set swarm.address=/ip4/PUBLIC_IP/tcp/{port}"
        echo(
            f"! That address is private. If the provider gave this machine a public one, start again with {fix}",
            err=True,
        )
    echo(
        f"One member starts their node again with: --join {shlex.quote(address)}\n"
        "`p2prl invite` there then prints an invite that leads through this relay.",
        err=True,
    )
