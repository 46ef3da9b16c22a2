"""`p2prl swarm`: create a public swarm, and manage which peers may train its model.

The founder (the swarm's administrator) signs the roster, which lists those learners. A new roster is saved in the home,
where a running node finds it. It can also be exported as text, so that the founder's key can stay offline.
The home is the node's data directory.
"""

import os
import re
import shlex
import time
from pathlib import Path

import click
import msgspec

from p2prl import config
from p2prl.cli.advice import names_the_run
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.swarm import friends
from p2prl.cli.swarm.accept import accept, helpers, list_helpers, show_signed_helpers
from p2prl.cli.swarm.consent import describe_learner_use
from p2prl.cli.swarm.founder import (
    DAY_S,
    days_option,
    describe_learners,
    find_public_recipe,
    find_recipe,
    key_option,
    out_option,
    recipe_option,
    roster_table,
    write_signed,
)
from p2prl.cli.swarm.ipfs import ipfs_option
from p2prl.cli.swarm.join import advise_on_reach, peers_outside
from p2prl.cli.swarm.publish import card, page
from p2prl.cli.terminal import Terminal
from p2prl.core.helper_list import Helpers
from p2prl.core.lineage import Lineage
from p2prl.core.members import Members
from p2prl.core.roster import RosterOutcome, Rosters
from p2prl.errors import ConfigError, PeerError, StoreError
from p2prl.leadership.make_roster import HELPERS_HEAD, from_text, to_text
from p2prl.node.storage.stored_versions import read_versions, versions_of
from p2prl.operations.members.acceptance import find_helper, revoke_helpers
from p2prl.operations.members.founding import (
    FoundingRequest,
    check_peers,
    found_swarm,
    open_rosters,
    revoke_in_lineage,
    sign_roster,
)
from p2prl.operations.members.removal import go_back, readmit
from p2prl.operations.members.signing import founder_key
from p2prl.recipe import Recipe
from p2prl.records import Roster
from p2prl.runtime.codec import ZERO_HASH
from p2prl.runtime.identity import friendly_name, unique_name
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.text import counted
from p2prl.runtime.toml_model import decode_toml

NUM_VERSIONS = 256  # the newest ones, which `roster --json` lists
step_option = click.option(
    "--go-on-from", "step", metavar="STEP", help="Discard all versions after this one, and continue training from it."
)


@click.group()
def swarm() -> None:
    """Remove members, or create a public swarm and choose its learners and helpers.

    In a public swarm, all members generate rollouts.
    Only learners train the model, and you, the founder, choose them. The list of
    learners is called the roster. Your founder's key signs it, and can stay offline between changes.
    """


swarm.add_command(accept)
swarm.add_command(card)
swarm.add_command(helpers)
swarm.add_command(page)


@swarm.command()
@click.argument("recipe")
@click.option("--name", help="The swarm's name. Default: the recipe's name with two words added.")
@click.option("--learner", "learners", multiple=True, metavar="PEER", help="A learner's peer id. Default: this node.")
@click.option(
    "--through",
    metavar="INVITE",
    help="A peer outside your network that tests this machine's port. Default: a peer of a known swarm.",
)
@days_option
@key_option
@out_option
@ipfs_option
@click.pass_context
def create(
    ctx: click.Context, recipe: str, name: str | None, learners: tuple[str, ...], days: int, key: Path | None,
    out: Path | None, through: str | None, ipfs: bool | None,
) -> None:  # fmt: skip
    """Create a public swarm that trains RECIPE, with this node as its learner.

    This creates your founder's key, a copy of the recipe that names that key, and the first list of learners. The copy of
    a shipped starter gets the current defaults, as with `recipe new`.
    """
    home = home_of(ctx)
    # Peers that can test whether this machine's port is reachable.
    outside = peers_outside(home, through) if through or not learners else ()
    request = FoundingRequest(recipe=recipe, until=time.time() + days * DAY_S, name=name, learners=learners, key=key)
    founded = found_swarm(home, request, Terminal())
    new_recipe = founded.recipe
    name = new_recipe.name
    names_the_run(ctx, None, name)
    _show_signed(founded.rosters, out)
    echo(
        f"Founded {name} (swarm {new_recipe.swarm_id.hex()[:8]}). It starts from the base model.\n"
        f"  start it:       {home.command} run {shlex.quote(name)}\n"
        f"  invite others:  {home.command} invite    (once it runs)\n"
        f"  its recipe:     {shlex.quote(str(founded.path))}\n"
        f"  your name:      {unique_name(new_recipe.learner.founder)}    (members see it before they join)\n"
        f"  your key:       {shlex.quote(str(founded.key))}\n"
        "Back up that key file. Whoever has it controls the swarm, and a lost key can't be replaced.\n"
        f"{describe_learners(new_recipe, founded.rosters)}\n"
        f"{describe_learner_use(new_recipe, home, config.load(home.config_file, os.environ)[0])}"
    )
    echo(advise_on_reach(home, outside, ipfs))


@swarm.command()
@click.argument("text", required=False, metavar="[ROSTER]")
@click.option(
    "--add",
    multiple=True,
    metavar="PEER",
    help="Add a learner, by the id that `p2prl id RECIPE` prints on its machine.",
)
@click.option("--renew", is_flag=True, help="Give all learners more time.")
@days_option
@step_option
@recipe_option
@key_option
@out_option
@json_command
def roster(
    ctx: click.Context, text: str | None, add: tuple[str, ...], renew: bool, days: int, step: str | None,
    name: str | None, key: Path | None, out: Path | None, as_json: bool,
) -> None:  # fmt: skip
    """Show or change the roster, the list of nodes that may train the model.

    To use a roster or a list of helpers that you signed on another machine, give its text or its file as ROSTER. Among
    friends, this lists the members, and the owner can use --add and --go-on-from.
    """
    home = home_of(ctx)
    recipe, _ = find_recipe(home, name)
    if recipe.invite_only and not (text or renew or key or out):
        _roster_of_friends(home, recipe, add, step, as_json=wants_json(ctx, as_json))
        return
    recipe, _ = find_public_recipe(home, name)
    rosters = open_rosters(home, recipe)
    if text is not None:
        _take_signed(home, recipe, rosters, text, key)
    if add or renew or step:
        check_peers(add)
        until = time.time() + days * DAY_S
        start = _manifest_id(home, recipe, step) if step else None
        sign_roster(rosters, founder_key(home, recipe, key), until=until, add=add, go_on_from=start)
        _show_signed(rosters, out)
        if add and recipe.has_reward_code:
            echo("A learner leads only if its owner agrees to the reward code: p2prl run --trust-code", err=True)
    elif out is not None:
        _newest(rosters)
        lists = (to_text(each.data, HELPERS_HEAD) for each in Helpers(recipe, home).lists)
        write_signed(out, *lists, *map(to_text, rosters.twins))
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **_facts(home, recipe, rosters)})
    else:
        echo(describe_learners(recipe, rosters))
        echo(roster_table(rosters))


def _take_signed(home: Home, recipe: Recipe, rosters: Rosters, given: str, key: Path | None) -> None:
    """Take rosters and lists of helpers from a text or a file. Raises ConfigError for those that were not taken."""
    try:
        text = decode_toml(Path(given).read_bytes()) if Path(given[:255]).is_file() else given
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"can't read {given}: {error}") from None
    refusals = []
    for line in text.split() or [""]:
        try:
            if line.startswith(HELPERS_HEAD):
                _take_helpers(home, Helpers(recipe, home), from_text(line, HELPERS_HEAD))
            else:
                _take_roster(home, recipe, rosters, from_text(line), key)
        except PeerError as error:
            raise ConfigError(f"this roster was not signed by the founder of {recipe.name}: {error}") from None
        except ConfigError as error:  # A later line may still have a revocation.
            refusals.append(str(error))
    if refusals:
        raise ConfigError(". Also, ".join(dict.fromkeys(refusals)))


def _how_to_update_signer(home: Home) -> str:
    return (
        f"Write this home's lists with `{home.command} swarm roster --out FILE`, and take them on the computer that "
        f"signs with `{FRIENDS_PROGRAM} swarm roster FILE --key KEY --out NEW`"
    )


def _take_helpers(home: Home, known: Helpers, signed: bytes) -> None:
    before = known.accepted
    if not known.take(signed):
        raise ConfigError(
            f"the list of helpers was not taken, since a newer one here replaces it. {_how_to_update_signer(home)}"
        )
    echo(f"Took a list of helpers. The swarm has {counted(len(known.accepted), 'helper')}.", err=True)
    named = {peer for each in known.lists for peer in each.record.helpers}
    changes = {
        "It adds": known.accepted - before,
        "It drops": before - known.accepted,
        "Another list has revoked these, and that holds:": named - known.accepted - before,
    }
    for change, peers in changes.items():
        if peers:
            echo(f"{change} {', '.join(sorted(map(friendly_name, peers)))}.", err=True)


def _take_roster(home: Home, recipe: Recipe, rosters: Rosters, signed: bytes, key: Path | None) -> None:
    if rosters.conflicts(signed):
        if not (key or home.founder.exists()):
            raise ConfigError(
                "the roster was not taken: it and the one here were signed without knowledge of each other, so a "
                f"revocation or a rollback would be lost. {_how_to_update_signer(home)}. NEW then has the changes of both"
            )
        rosters.reconcile(signed, founder_key(home, recipe, key))
        echo(
            f"That roster and the one here were signed without knowledge of each other. Signed roster {rosters.number}, "
            "which has the revocations of both. If you went back to a version that the swarm has not returned to, "
            "repeat --go-on-from.",
            err=True,
        )
        return
    outcome = rosters.take(signed)
    if outcome is RosterOutcome.OLDER:
        raise ConfigError(
            f"the roster was not taken, since roster {rosters.number} here is newer. {_how_to_update_signer(home)}. "
            "Then repeat your change there"
        )
    echo(f"{'This home already has' if outcome is RosterOutcome.KNOWN else 'Took'} roster {rosters.number}.", err=True)
    # A twin is a different roster with the same serial number.
    if outcome is RosterOutcome.TWIN:
        echo(
            "The founder signed two different rosters with that number. All nodes merge them as shown here; to be "
            f"sure what counts, sign another: {home.command} swarm roster --renew",
            err=True,
        )


def _roster_of_friends(home: Home, recipe: Recipe, add: tuple[str, ...], step: str | None, *, as_json: bool) -> None:
    start = _manifest_id(home, recipe, step) if step else None
    if add:
        readmit(home, recipe, add)
        echo("They are members again, and need to do nothing. The invite for newcomers has changed.", err=True)
    if start is not None:
        go_back(home, recipe, start)
        echo(friends.WENT_BACK, err=True)
    members = Members(home, recipe.root_id)
    known = members.known()
    if as_json:
        facts = _facts(home, recipe, open_rosters(home, recipe))
        print_json({"schema": 1, **facts, "owner": members.owner, "members": known, "removed": sorted(members.removed)})
        return
    names = members.ever_known()
    echo(
        f"Owner:\n{friends.member_table(names, [members.owner])}" if members.owner else "Owner: the node that starts it"
    )
    for title, peers in (("Members that this node knows", known), ("Removed", members.removed)):
        if peers:
            echo(f"{title}:\n{friends.member_table(names, peers)}")


@swarm.command()
@click.argument("peers", nargs=-1, metavar="[PEER]...")
@click.option("--keep", multiple=True, metavar="PEER", help="Among friends: only these stay. May be repeated.")
@click.option("-y", "--yes", is_flag=True, help="Among friends: do not ask to confirm who stays.")
@step_option
@recipe_option
@key_option
@out_option
@click.pass_context
def revoke(
    ctx: click.Context, peers: tuple[str, ...], step: str | None, name: str | None, key: Path | None, out: Path | None,
    keep: tuple[str, ...], yes: bool,
) -> None:  # fmt: skip
    """Remove members and replace the invite, or revoke a public swarm's learners and helpers.

    Among friends, only the members whom you confirm get the new secret. Without PEER, this only replaces the invite.
    If the owner's key is lost, name the owner as PEER: the members can then accept your node in its place.

    The versions that they have made so far are kept. With --go-on-from, all nodes return to an earlier version instead.
    """
    home = home_of(ctx)
    recipe, _ = find_recipe(home, name)
    if not recipe.learner.founder:
        if key or out:
            raise ConfigError("--key and --out are for public swarms. Among friends, the node's own key signs")
        if recipe.invite_only and not friends.is_takeover(home, recipe, peers):
            start = None if step is None else _manifest_id(home, recipe, step)
            friends.revoke_members(home, recipe, peers, keep, start, yes=yes)
        else:
            friends.become_owner(home, recipe, peers, keep, step, yes=yes)
        return
    if keep or not peers:
        raise ConfigError("everybody may join a public swarm. Name the learners or helpers to revoke, without --keep")
    rosters = open_rosters(home, recipe)
    listed = [learner.peer_id for learner in _newest(rosters).learners]
    chosen = [peer for peer in listed if peer in peers or friendly_name(peer) in peers]
    accepted = [row for row in list_helpers(home, recipe)[0] if row.state in ("accepted", "barred")]
    of_helpers = {typed: peer for typed in peers if (peer := find_helper(accepted, typed))}
    if missing := set(peers) - {*chosen, *map(friendly_name, chosen), *of_helpers}:
        known = ", ".join(f"{friendly_name(peer)} ({peer})" for peer in listed)
        where = f". For its helpers, see: {home.command} swarm helpers" if accepted else ""
        raise ConfigError(f"{sorted(missing)[0]!r} is not on the roster. Its learners are: {known}{where}")
    start = None if step is None else _manifest_id(home, recipe, step)
    founder = founder_key(home, recipe, key)
    texts = []
    if of_helpers:  # This comes first, so that they have no part in the versions after a rollback.
        remaining = revoke_helpers(home, recipe, founder, {*of_helpers.values()})
        show_signed_helpers(remaining)
        texts.append(to_text(remaining.signed, HELPERS_HEAD))
    if chosen or start is not None:
        sign_roster(rosters, founder, revoke=chosen, go_on_from=start)
        _show_signed(rosters, None)
        texts.append(to_text(rosters.signed))
    if out is not None:
        write_signed(out, *texts)
    if others := revoke_in_lineage(home, recipe, founder, chosen):
        names = ", ".join(other.swarm_id.hex()[:8] for other in others)
        echo(f"The revocation also holds in this run's other recipes: {names}.", err=True)
    if step is not None:
        _warn_of_successors(home, recipe)
    if chosen:
        echo(describe_learners(recipe, rosters))
    if step is None and chosen:
        echo("Its versions stay. If they are bad, go back to a good one: --go-on-from STEP")
    elif step is None:
        echo(f"Its gradients stay in the model. To go back: {home.command} swarm roster --go-on-from STEP")


def _warn_of_successors(home: Home, recipe: Recipe) -> None:
    """Name each successor that was signed on a version which is now taken back."""
    successors = [link.recipe for link in Lineage(recipe, home).links.values() if link.parent == recipe]
    last_step = versions_of(home, recipe, "").head.step if successors else 0
    for successor in successors:
        if successor.start.step > last_step:
            echo(
                f"! The successor {successor.swarm_id.hex()[:8]} starts from version {successor.start.step}, which you have "
                f"taken back. Replace it: {home.command} recipe follow {successor.swarm_id.hex()[:8]}, then "
                f"{home.command} recipe continue --version {last_step}",
                err=True,
            )


def _newest(rosters: Rosters) -> Roster:
    if rosters.newest is None:
        raise ConfigError("the newest roster is not here. Take it from a node: p2prl swarm roster --out FILE")
    return rosters.newest


def _show_signed(rosters: Rosters, out: Path | None) -> None:
    """Say that a new roster is signed, and write it to `out`."""
    if out is not None:
        write_signed(out, to_text(rosters.signed))
    echo(f"Signed roster {rosters.number}. While your node runs, it passes the roster on to the others.", err=True)


def _manifest_id(home: Home, recipe: Recipe, step: str) -> bytes:
    """Return the id of a version's manifest (its signed record), to roll back to.

    `step` is a step number, or a hex id as `p2prl swarm roster --json` prints it.
    """
    if re.fullmatch(r"[0-9a-f]{64}", step):
        if not _has_manifest(home, recipe, bytes.fromhex(step)):
            if recipe.invite_only:
                raise ConfigError(
                    f"no version of {recipe.name} has this id. Give a number from: {home.command} weights"
                )
            echo(
                "! No version here has this id. Unless another learner has it, the swarm waits until you sign a roster "
                "with another --go-on-from.",
                err=True,
            )
        return bytes.fromhex(step)
    versions = versions_of(home, recipe, "")
    if step.isdecimal() and int(step) == recipe.start.step:
        return ZERO_HASH
    if step.isdecimal() and int(step) < recipe.start.step:
        raise ConfigError(
            f"version {step} is from before this recipe. Leave out --go-on-from, and then go back with: "
            f"{home.command} recipe continue --version {step}"
        )
    if not step.isdecimal() or int(step) not in versions.ids:
        raise ConfigError(
            f"there is no version {step[:80]!r} of {recipe.name} here: the newest is {versions.head.step}. On another "
            "machine than the node's, write a version's id, which the node prints: p2prl swarm roster --json"
        )
    if int(step) not in versions.steps_here():
        raise ConfigError(f"the weights of version {step} are gone. See what is left: p2prl weights")
    return versions.ids[int(step)]


def _has_manifest(home: Home, recipe: Recipe, manifest_id: bytes) -> bool:
    try:
        return versions_of(home, recipe, "").has_manifest(manifest_id)
    except StoreError:  # A home that can't be read must not keep the founder from signing a roster.
        return False


def _facts(home: Home, recipe: Recipe, rosters: Rosters) -> dict[str, object]:
    """Return the roster and the newest versions for JSON."""
    newest = rosters.newest
    versions = []
    if home.last_recipe.is_file() and (stored := read_versions(home)).recipe == recipe:
        newest_ids = list(stored.ids.items())[-NUM_VERSIONS:]
        versions = [{"step": step, "id": name.hex()} for step, name in newest_ids]
    return {
        "recipe": recipe.name,
        "founder": recipe.learner.founder,
        "number": rosters.number,
        "learners": [msgspec.structs.asdict(learner) for learner in newest.learners] if newest else [],
        "go_on_from": newest.go_on_from.hex() if newest else "",
        "versions": versions,
    }
