"""Settle who owns a run that admits by invite only: this node, the node that an invite names, or a successor's signer."""

import time
from collections.abc import Container

from p2prl.core.lineage import Lineage
from p2prl.core.members import Members, Ticket
from p2prl.errors import ConfigError
from p2prl.peers.invites import is_guest
from p2prl.peers.meeting import known_secret
from p2prl.recipe import Recipe
from p2prl.runtime.identity import Identity, unique_name
from p2prl.runtime.paths import Home

NO_TICKET = (
    "admits by invite only, and this home lacks its secret. Run the whole line that `p2prl invite` prints for a member"
)


def settle_owner(home: Home, recipe: Recipe, identity: Identity, file_secret: bytes = b"") -> None:
    """Make a node that begins a run its owner. Raises ConfigError for one that has joined, and has lost the secret."""
    members = Members(home, recipe.root_id)
    if not recipe.invite_only or members.owner:
        return
    lineage = Lineage(recipe, home)
    link = lineage.last_change_of_owner(recipe.swarm_id)
    if link and link.signer != identity.peer_id:
        members.accept(Ticket(link.signer))
    elif not link and is_guest(home, (recipe.root_id, *lineage.links)):
        raise ConfigError(f"{recipe.name} {NO_TICKET}")
    elif (file := home.of(recipe.root_id).members).exists():
        raise ConfigError(
            f"{file} is damaged or can't be read, and it holds the secret of {recipe.name}. Run a member's invite to get "
            "it back, or delete the file and send all members your new invite"
        )
    else:
        members.found(identity, time.time(), known_secret(home, recipe), file_secret=file_secret)


def take_ticket(
    home: Home, recipe: Recipe, ticket: Ticket | None, *, has_versions: bool = False, heirs: Container[str] = ()
) -> None:
    """Keep the ticket of an invite. Raises ConfigError if none is here, or if it would hand a swarm to another owner.

    `heirs` have signed a successor that takes this run over. Running the invite of one accepts it as the owner.
    """
    members = Members(home, recipe.root_id)
    if ticket is None:
        if not members.owner:
            raise ConfigError(f"{recipe.name} {NO_TICKET}")
        return
    if ticket.owner in members.removed or (members.owner in heirs and ticket.owner not in heirs):
        return  # a script still has the invite from before the run changed its owner
    is_other_run = members.owner not in ("", ticket.owner) and ticket.owner not in heirs
    if is_other_run and (members.has_had_members or has_versions):
        raise ConfigError(
            f"this home has trained {recipe.name} in the swarm of {unique_name(members.owner)}, and the invite is to that "
            f"of {unique_name(ticket.owner)}. The longer run would replace the other, so join it with another --home"
        )
    if is_other_run:
        home.of(recipe.swarm_id).roster.unlink(missing_ok=True)
    if not ticket.owner == members.owner == Identity.load(home.identity).peer_id:  # the owner needs no invite
        members.accept(ticket)
