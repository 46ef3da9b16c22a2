"""Remove members from a swarm among friends, replace its invite, and return to a good version."""

import time
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass

from p2prl.core.members import Members
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError
from p2prl.network.addresses import named_peer
from p2prl.node.contributors import read_contributors
from p2prl.node.storage.stored_versions import StoredVersions
from p2prl.recipe import Recipe
from p2prl.records import MAX_MEMBERS, Hash
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.database import open_database
from p2prl.runtime.identity import Identity, friendly_name, is_peer_id, unique_name
from p2prl.runtime.paths import Home


@dataclass(frozen=True, kw_only=True)
class Removal:
    """Peer ids. `keep` get the new secret, and `remove` are refused even with it. All others need the new invite."""

    keep: tuple[str, ...]
    remove: tuple[str, ...]


def plan_removal(known: Mapping[str, str], remove: Collection[str], keep: Collection[str]) -> Removal:
    """Resolve names against `known`, the members' names by peer id. Without `keep`, all others stay. Pure."""
    removed = tuple(_find(known, name) for name in remove)
    kept = tuple(name if is_peer_id(name) else _find(known, name) for name in keep)
    if both := set(removed) & set(kept):
        raise ConfigError(f"{unique_name(min(both))} can't both go and stay. Name it once")
    return Removal(keep=kept or tuple(peer for peer in known if peer not in removed), remove=removed)


def former_members(versions: StoredVersions, me: str) -> tuple[str, ...]:
    """Return the other members of a swarm without an owner, as far as this home knows them.

    They have trained a version, sent a group, or answered at an address.
    """
    swarms = versions.lineage()
    known = [manifest.learner for each in swarms for manifest in reversed(each.chain)]
    with closing(open_database(versions.home.database, time.time())) as database:
        for each in swarms:
            workers = database.run("SELECT DISTINCT maker FROM groups WHERE swarm = ?", (each.recipe.swarm_id,))
            known += (peer for (peer,) in workers)
        addresses = database.run("SELECT address FROM addresses WHERE swarm = ?", (versions.recipe.root_id,))
        known += (named_peer(address) for (address,) in addresses)
    known += read_contributors(versions.home, versions.recipe.root_id).peers
    return tuple(peer for peer in dict.fromkeys(known) if peer != me and is_peer_id(peer))[: MAX_MEMBERS - 1]


def names_owner(members: Members, names: Collection[str]) -> bool:
    known = {members.owner: friendly_name(members.owner)} | members.ever_known()
    return any(_is_called(known, members.owner, name) for name in names)


def _is_called(known: Mapping[str, str], peer: str, name: str) -> bool:
    return name in (peer, known[peer], friendly_name(peer), unique_name(peer))


def _find(known: Mapping[str, str], name: str) -> str:
    matches = [peer for peer in known if _is_called(known, peer, name)]
    if name in known:  # a member may have taken another's id as its name
        return name
    if len(matches) == 1:
        return matches[0]
    listed = ", ".join(f"{known[peer]!r} ({peer})" for peer in matches or known) or "none"
    if matches:
        raise ConfigError(f"several members are called {name!r}. Give the id of one: {listed}")
    raise ConfigError(f"this node knows no other member {name!r}. It knows: {listed}")


def remove_members(home: Home, recipe: Recipe, removal: Removal) -> None:
    """Sign a list with a new secret into the home, where a running node finds it. Raises ConfigError."""
    members = Members(home, recipe.root_id)
    members.replace_secret(Identity.load(home.identity), time.time(), removal.keep, removal.remove)


def readmit(home: Home, recipe: Recipe, names: Collection[str]) -> None:
    """Confirm former members beside the present ones. Raises ConfigError."""
    members = Members(home, recipe.root_id)
    added = plan_removal(members.ever_known(), (), names).keep
    remove_members(home, recipe, Removal(keep=(*members.known(), *added), remove=()))


def go_back(home: Home, recipe: Recipe, manifest_id: Hash) -> None:
    """Sign a roster that discards all versions after this one. Raises ConfigError."""
    owner = Identity.load(home.identity)
    members = Members(home, recipe.root_id)
    members.check_owner(owner.peer_id)
    Rosters(recipe, home.of(recipe.swarm_id).roster, SystemClock(), members).go_on_from(manifest_id, owner)
