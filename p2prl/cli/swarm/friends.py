"""`p2prl swarm revoke` and `swarm roster` in a swarm among friends."""

from collections.abc import Collection, Mapping

import click

from p2prl.api.node import Node, attach
from p2prl.cli.render import echo
from p2prl.cli.swarm.consent import is_interactive
from p2prl.cli.terminal import Terminal
from p2prl.core.members import Members
from p2prl.errors import ConfigError
from p2prl.node.storage.stored_versions import versions_of
from p2prl.operations.members.removal import Removal, go_back, names_owner, plan_removal, remove_members
from p2prl.operations.successor import ContinueRequest, continue_run
from p2prl.recipe import Recipe
from p2prl.runtime.identity import Identity, friendly_name, unique_name
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.versions.chain.forks import MIN_REPORTED

WENT_BACK = "All members return to that version once your node has reached them."


def revoke_members(
    home: Home, recipe: Recipe, peers: Collection[str], keep: Collection[str], start: bytes | None, *, yes: bool
) -> None:
    """`start` is the id of the manifest to go back to."""
    members = Members(home, recipe.root_id)
    members.check_owner(Identity.load(home.identity).peer_id)
    remove_members(home, recipe, _confirmed(members.known(), peers, keep, yes=yes))
    echo(
        "The invite is replaced. Keep your node running until it has reached one member, who tells the others.\n"
        f"Those who stay need to do nothing. For newcomers: {home.command} invite"
    )
    if start is not None:
        go_back(home, recipe, start)
        echo(WENT_BACK)
    elif peers:
        echo(
            "The versions so far stay. Once your node has caught up with the members, it pins the newest one, and nothing "
            "that a removed node trains counts any more. Its status says if it has to wait for somebody.\n"
            f"To pin a version now, and discard all later ones: {home.command} swarm roster --go-on-from STEP"
        )


def is_takeover(home: Home, recipe: Recipe, peers: Collection[str]) -> bool:
    """Whether a member asks to remove the swarm's owner."""
    members = Members(home, recipe.root_id)
    return bool(members.owner) and members.owner != Identity.load(home.identity).peer_id and names_owner(members, peers)


def become_owner(
    home: Home, recipe: Recipe, peers: Collection[str], keep: Collection[str], step: str | None, *, yes: bool
) -> None:
    """Continue a swarm that has no owner, or has lost it, in a successor that this node owns."""
    if step is not None and not step.isdecimal():
        raise ConfigError(f"{step[:80]!r} is not the number of a version. See them with: {home.command} weights")
    why = "gets a new owner" if recipe.invite_only else "has no owner"
    echo(f"{recipe.name} {why}, so it has to go on in a successor that your node owns.", err=True)
    node = attach(home)
    if node.status().swarm.id != recipe.swarm_id.hex():
        raise ConfigError(f"only a node that runs {recipe.name} knows its members. Start it, and try again")
    if recipe.invite_only and step is None:
        _check_caught_up(home, recipe, node)
    removal = _confirmed(_members_of(home, recipe, node), peers, keep, yes=yes)
    request = ContinueRequest(step=None if step is None else int(step), removal=removal)
    made = continue_run(home, request, Terminal())
    old_swarm = "the old swarm" if recipe.invite_only else "the old swarm, which is open"
    echo(
        f"The run goes on from version {made.step}. Ask those who stay to accept "
        f"{unique_name(Members(home, recipe.root_id).owner)} as its owner, with p2prl {made.needs} or newer: "
        f"p2prl recipe follow {made.swarm[:8]}\n"
        f"Until then they remain in {old_swarm}. For newcomers: {home.command} invite"
    )


def _members_of(home: Home, recipe: Recipe, node: Node) -> dict[str, str]:
    """Return the other members' names by peer id, the owner's too."""
    if not recipe.invite_only:
        return {row.peer_id: row.name for row in node.peers() if row.name}
    members = Members(home, recipe.root_id)
    known = members.known() | {members.owner: members.ever_known().get(members.owner, friendly_name(members.owner))}
    known.pop(node.status().node.peer_id, None)
    return known


def _check_caught_up(home: Home, recipe: Recipe, node: Node) -> None:
    """A successor starts from this home's newest version, and a new home may not have the members' yet."""
    newest = max((row.step for row in node.peers()), default=0)
    own = versions_of(home, recipe, "").head.step
    if newest - own >= MIN_REPORTED:
        raise ConfigError(
            f"nothing was changed: a member has version {newest}, and this node only {own}. Let it catch up, which needs "
            f"a node that may train, or accept the loss with --go-on-from {own}"
        )


def _confirmed(known: Mapping[str, str], peers: Collection[str], keep: Collection[str], *, yes: bool) -> Removal:
    removal = plan_removal(known, peers, keep)
    others = known.keys() - {*removal.keep, *removal.remove}
    for title, listed in (("To remove", removal.remove), ("To keep", removal.keep), ("To invite again", others)):
        if listed:
            echo(f"{title}:\n{member_table(known, listed)}", err=True)
    if not yes and (others or (removal.keep and not keep)):
        echo(
            f"One person can run several nodes, under any names. `{FRIENDS_PROGRAM} id` shows your friends their ids.",
            err=True,
        )
        if not is_interactive():
            raise ConfigError("nothing was changed. Confirm these lists with --yes")
        click.confirm("Are these lists right?", abort=True, err=True)
    return removal


def member_table(names: Mapping[str, str], peers: Collection[str]) -> str:
    return "\n".join(f"  {peer}  {names.get(peer, friendly_name(peer))!r}" for peer in sorted(peers))
