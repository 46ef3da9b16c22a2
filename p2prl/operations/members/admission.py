"""Settle who is a member when a private recipe is run by its file, which may have an admission key."""

import asyncio
from pathlib import Path

from p2prl.config import NodeConfig
from p2prl.core.lineage import Lineage
from p2prl.core.members import Members, Ticket, file_secret
from p2prl.errors import ConfigError
from p2prl.node.storage.stored_versions import versions_of
from p2prl.operations.reporter import Reporter
from p2prl.peers.file_admission import Applicant, ask_for_ticket
from p2prl.peers.ownership import settle_owner, take_ticket
from p2prl.recipe import Recipe
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home, replace_file
from p2prl.runtime.tempdir import TempFolder


def join_or_found(
    home: Home, recipe: Recipe, key: bytes, config: NodeConfig, reporter: Reporter, *, is_confirmed: bool
) -> None:
    """Settle the membership of a home that runs a private recipe by its file, whose admission key is `key`.

    With addresses in swarm.join, it joins the swarm there. It founds one if there are none, or only those of relays behind
    which the recipe does not run yet. Raises ConfigError if it is refused.
    """
    identity = Identity.load(home.identity)
    members = Members(home, recipe.root_id)
    secret = file_secret(key, recipe.root_id)
    is_new = not members.owner and not Lineage(recipe, home).last_change_of_owner(recipe.swarm_id)
    ran_alone = members.owner == identity.peer_id and bool(members.file_secret) and not members.has_had_members
    if config.swarm.join and (is_new or (ran_alone and key)):
        applicant = Applicant(peer_id=identity.peer_id, recipe=recipe, secret=secret, waits=is_new)
        if ticket := asyncio.run(_ask(applicant, config, reporter)):
            is_other_run = ran_alone and ticket.owner != identity.peer_id
            if is_other_run and (step := versions_of(home, recipe, "").head.step):
                reporter.warn(
                    f"This home has trained {recipe.name} by itself, up to version {step}. Of that run and the swarm's, the "
                    "one with more groups replaces the other, for all members. To keep both, join with another --home."
                )
                if not (is_confirmed or reporter.confirm("Join with this home?")):
                    raise ConfigError("nothing was changed. To join with this home all the same, add --yes")
            take_ticket(home, recipe, ticket)
            replace_file(home.of(recipe.root_id).joined, b"")
    settle_owner(home, recipe, identity, secret)


async def _ask(applicant: Applicant, config: NodeConfig, reporter: Reporter) -> Ticket | None:
    """Ask under a throwaway key, since the home's node may be running."""
    from p2prl.node.node import make_transport

    with TempFolder() as folder:
        file = Path(folder) / "identity"
        transport = make_transport(Identity.create(file), file, config, applicant.recipe.swarm_id)
        await transport.start()
        try:
            return await ask_for_ticket(transport, applicant, config.swarm.join, reporter.note)
        finally:
            await transport.stop()
