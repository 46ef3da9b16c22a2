"""Prepare a home, the node's data directory, for its first use."""

from p2prl.errors import ConfigError
from p2prl.operations.reporter import Reporter
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home


def create_home(home: Home, reporter: Reporter) -> None:
    """Make the home's folders and the node's identity, where they are missing."""
    try:
        home.create()
    except OSError as error:
        raise ConfigError(f"can't create {home.state}: {error.strerror}. Choose another folder with --home") from None
    if not home.identity.exists():
        Identity.create(home.identity)
        reporter.note(
            f"Your node has a new key, {home.identity}. If you ever move to another machine, copy its whole folder "
            "there to keep the node's name and your credit."
        )
