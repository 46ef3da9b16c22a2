"""What a home keeps for meeting through the IPFS network: its owner's consent, servers, and each swarm's secret.

`meeting_for` is the only way from a home to that network, and leads nowhere without consent.

A home has one secret for each recipe, and joining with another one replaces it. An invite names three servers after
`#via=`.
"""

import contextlib
import secrets
from collections.abc import Iterable

from p2prl.config import NodeConfig
from p2prl.core.members import Members
from p2prl.network.addresses import is_loopback
from p2prl.network.meeting import BOOTSTRAP, SECRET_BYTES, Meeting, choose_servers, public_secret
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

_ANSWERS = {b"yes\n": True, b"no\n": False}


def consent(home: Home, config: NodeConfig) -> bool | None:
    """Return whether the IPFS network may be used; None if the owner has not been asked."""
    if why_never(config):
        return False
    if config.swarm.ipfs is True:
        return True
    try:
        return _ANSWERS.get(home.ipfs_consent.read_bytes())
    except OSError:
        return None


def why_never(config: NodeConfig) -> str:
    """Return the setting that rules IPFS out whatever the owner answers; "" if there is none."""
    if config.swarm.ipfs is False:
        return "swarm.ipfs is false"
    if is_loopback(config.swarm.host):
        return "swarm.host is a loopback address"
    return 'swarm.address is "relay", which hides this machine\'s address' if config.swarm.address == "relay" else ""


def save_consent(home: Home, agrees: bool) -> None:
    """Raises StoreError. A running node follows within seconds."""
    replace_file(home.ipfs_consent, b"yes\n" if agrees else b"no\n")


def meeting_for(home: Home, config: NodeConfig, secret: bytes, servers: Iterable[str] = ()) -> Meeting | None:
    """Return how to look for the members who share a secret; None without a secret or without consent."""
    if not secret or not consent(home, config):
        return None
    return Meeting(
        secret=secret, bootstrap=config.swarm.ipfs_bootstrap or BOOTSTRAP, servers=(*servers, *known_servers(home))
    )


def known_servers(home: Home) -> tuple[str, ...]:
    try:
        return tuple(home.ipfs_servers.read_text("ascii").split())
    except OSError, UnicodeDecodeError:
        return ()


def remember_servers(home: Home, servers: Iterable[str]) -> None:
    """Put these before the servers that are known. Raises StoreError."""
    known = known_servers(home)
    if (chosen := choose_servers((*servers, *known))) != known:
        replace_file(home.ipfs_servers, "\n".join(chosen).encode())


def known_secret(home: Home, recipe: Recipe) -> bytes:
    """Return the secret of a recipe's run; b"" for a swarm among friends that has none yet."""
    if recipe.learner.founder:
        return public_secret(recipe.root_id)
    if recipe.invite_only and (secret := Members(home, recipe.root_id).meeting_secret):
        return secret
    with contextlib.suppress(OSError):
        if len(secret := home.of(recipe.root_id).meeting_secret.read_bytes()) == SECRET_BYTES:
            return secret
    return b""


def keep_secret(home: Home, recipe: Recipe, secret: bytes = b"") -> bytes:
    """Save and return the secret of a swarm among friends: an invite's, or else a new one. Raises StoreError."""
    secret = secret or secrets.token_bytes(SECRET_BYTES)
    replace_file(home.of(recipe.root_id).meeting_secret, secret)
    return secret
