"""Ask the owner whether this home may use the IPFS network. The answer is kept, and silence is no consent."""

import select
import sys
from typing import TYPE_CHECKING

import click

from p2prl.cli.render import echo
from p2prl.runtime.paths import Home

if TYPE_CHECKING:
    from p2prl.config import NodeConfig

EXPOSURE = (
    "Computers of strangers in that network then see this machine's IP address. They get neither weights nor rollouts.\n"
    "Your answer holds for all swarms of this home, until you change it with --ipfs or --no-ipfs."
)
TO_BE_FOUND = (
    "Your node may be unreachable from other networks. Members can find it through the public IPFS network instead, "
    "without an open port, and also after its address has changed."
)
TO_JOIN = "This swarm's members can be found through the public IPFS network, even if none has an open port."
TO_SEARCH = "Founders can list their swarms on the public IPFS network, and p2prl can search there."

ipfs_option = click.option(
    "--ipfs/--no-ipfs",
    "ipfs",
    default=None,
    help="Agree, or refuse, to meet others through the public IPFS network, whose nodes then see your IP address. "
    "The answer is kept.",
)


def record_flag(home: Home, config: NodeConfig, flag: bool | None) -> None:
    """Keep the answer of --ipfs or --no-ipfs, and say so where a setting overrides it."""
    from p2prl.peers.meeting import save_consent, why_never

    if flag is None:
        return
    save_consent(home, flag)
    if flag and (why := why_never(config)):
        echo(f"! IPFS stays off, since {why}.", err=True)
    elif not flag and config.swarm.ipfs is True:
        echo("! IPFS stays on, since swarm.ipfs is true.", err=True)


def offer_ipfs(home: Home, config: NodeConfig, purpose: str) -> bool:
    """Return whether the owner agrees. One who has not decided is asked, if there is a terminal."""
    from p2prl.peers.meeting import consent

    agrees = consent(home, config)
    return ask(home, purpose) if agrees is None else agrees


def ask(home: Home, purpose: str) -> bool:
    from p2prl.cli.swarm.consent import REPLY_S, is_interactive
    from p2prl.peers.meeting import save_consent

    if not is_interactive():
        return False
    echo(f"{purpose}\n{EXPOSURE}\nUse the IPFS network? [y/N]: ", err=True, nl=False)
    line = sys.stdin.readline() if select.select([sys.stdin], [], [], REPLY_S)[0] else ""
    if not line:
        echo("\nNobody has answered, so IPFS stays off.", err=True)
        return False
    agrees = line.strip().lower() in ("y", "yes")
    save_consent(home, agrees)
    return agrees
