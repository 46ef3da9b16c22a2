"""Found a public swarm, and sign its rosters: the founder's lists of the peers that may train the model."""

import time
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

import tomlkit

from p2prl.core.lineage import Lineage
from p2prl.core.roster import Rosters
from p2prl.core.runs import Run, find_recipe
from p2prl.core.swarm_key import open_identity
from p2prl.errors import ConfigError
from p2prl.founder_code.consent import stored_consent
from p2prl.leadership.make_roster import make_roster
from p2prl.operations.document import recipe_of
from p2prl.operations.inputs.kept_data import forget_written, note_written
from p2prl.operations.inputs.shared_data import share_columns
from p2prl.operations.new_home import create_home
from p2prl.operations.reporter import Reporter
from p2prl.operations.upgrade import upgrade
from p2prl.recipe import Recipe
from p2prl.records import Hash
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity, is_peer_id
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM

NEW_RECIPE = "the new recipe"  # its name in errors


@dataclass(frozen=True, kw_only=True)
class FoundingRequest:
    """The options of `p2prl swarm create`. Without `learners`, they are those of the recipe, or else this node."""

    recipe: str
    until: float  # the Unix time at which the learners' permission ends
    name: str | None = None
    learners: tuple[str, ...] = ()
    key: Path | None = None  # the founder's, which is created if it is missing


@dataclass(frozen=True, kw_only=True)
class Founded:
    recipe: Recipe
    path: Path  # of the recipe
    key: Path
    rosters: Rosters


def found_swarm(home: Home, request: FoundingRequest, reporter: Reporter) -> Founded:
    """Write a copy of the recipe that names the founder's key, and sign the first roster. Raises ConfigError."""
    origin, text = find_recipe(home, request.recipe)
    check_peers(request.learners)
    document = upgrade(home, Run(origin, text), reporter)
    share_columns(home, document, origin, lambda copy: bool(stored_consent(home, copy.reward.hash)))
    key = request.key or home.founder
    if not request.learners or key == home.founder:
        create_home(home, reporter)
    founder = Identity.load(key) if key.exists() else Identity.create(key)
    document["name"] = request.name or f"{origin.name[:32]}-{founder.name}"
    document.pop("invite_only", None)
    learner = document.setdefault("learner", {})
    learner.pop("learners", None)
    learner["founder"] = founder.peer_id
    document.setdefault("sampling", {})["draws"] = "dictated"  # verifiable sampling, since workers are untrusted
    recipe = recipe_of(document, NEW_RECIPE)
    path = home.recipes / f"{recipe.name}.toml"
    if path.exists():
        raise ConfigError(f"there is a recipe {recipe.name!r} already ({path}). Choose another one with --name")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(tomlkit.dumps(document), "utf-8")
    forget_written(home, origin.swarm_id)  # The draft has become this swarm.
    note_written(home, recipe, path)
    if origin.is_outdated:
        reporter.note(f"{origin.name} is outdated, so its copy gets today's rules.")
    learners = request.learners or origin.learner.learners or (open_identity(home, recipe)[0].peer_id,)
    rosters = open_rosters(home, recipe)
    sign_roster(rosters, founder, until=request.until, add=learners)
    return Founded(recipe=recipe, path=path, key=key, rosters=rosters)


def open_rosters(home: Home, recipe: Recipe) -> Rosters:
    return Rosters(recipe, home.of(recipe.swarm_id).roster, SystemClock())


def sign_roster(
    rosters: Rosters,
    founder: Identity,
    *,
    until: float = 0.0,
    add: Collection[str] = (),
    revoke: Collection[str] = (),
    go_on_from: Hash | None = None,
) -> None:
    """Sign the next roster into the home, where a running node finds it. `make_roster` explains the changes."""
    roster = make_roster(rosters.newest, time.time(), until=until, add=add, revoke=revoke, go_on_from=go_on_from)
    rosters.sign(roster, founder)


def revoke_in_lineage(home: Home, recipe: Recipe, founder: Identity, peers: Collection[str]) -> list[Recipe]:
    """Revoke learners in the run's other recipes too, since nodes may yet move to one, or back. Return those changed."""
    lineage = Lineage(recipe, home)
    related = {each.swarm_id: each for link in lineage.links.values() for each in (link.parent, link.recipe)}
    changed = []
    for swarm, other in related.items():
        rosters = open_rosters(home, other)
        if rosters.newest is None and (link := lineage.links.get(swarm)) and link.record.roster:
            rosters.take(link.record.roster)
        if swarm != recipe.swarm_id and (listed := [peer for peer in peers if rosters.may_learn(peer)]):
            sign_roster(rosters, founder, revoke=listed)
            changed.append(other)
    return changed


def check_peers(peers: Collection[str]) -> None:
    for peer in peers:
        if not is_peer_id(peer):
            raise ConfigError(
                f"{peer!r} is not a peer id. The learner's owner finds it with: {FRIENDS_PROGRAM} id RECIPE"
            )
