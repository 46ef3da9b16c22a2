"""`p2prl recipe continue` and `recipe follow`: change a run without losing its weights or its members."""

from pathlib import Path

import click

from p2prl.api.node import attach, steps_of_members
from p2prl.cli.advice import names_the_run
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.recipe.env import parse_params
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.errors import NoDaemon
from p2prl.operations.results import Successor
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.releases import is_older


@click.command("continue")
@click.argument("edited", required=False, metavar="[EDITED.toml]")
@click.option(
    "--version", "step", type=click.IntRange(min=0), metavar="N", help="Start from this version instead of the newest."
)
@click.option("--best", is_flag=True, help="Start from the version with the highest held-out reward.")
@click.option("--set", "overrides", multiple=True, metavar="SECTION.KEY=VALUE", help="Change a value of the recipe.")
@click.option("--data", "--env", "environment", default="", metavar="DATA", help="Other prompts, as in `recipe new`.")
@click.option("--test", default="", metavar="DATA", help="Another test set.")
@click.option("--demonstrations", metavar="DATA", help="Solved examples, on which the next version is trained.")
@click.option("--epochs", type=float, metavar="N", help="Train for so many more passes over the training rows.")
@click.option("--param", "params", multiple=True, metavar="KEY=VALUE", help="Change how the data is read or graded.")
@click.option(
    "--from",
    "origin",
    default="",
    metavar="RUN",
    callback=names_the_run,
    help="The run to continue. Default: that of EDITED.toml, or the last.",
)
@click.option(
    "--key",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="The founder's key, if not in the home.",
)
@consent_option
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("-y", "--yes", is_flag=True, help="Don't ask where the start may discard training.")
@json_command
def continue_(
    ctx: click.Context, edited: str | None, step: int | None, best: bool, overrides: tuple[str, ...], origin: str,
    key: Path | None, trust_code: bool | None, dry_run: bool, as_json: bool, environment: str, test: str,
    params: tuple[str, ...], epochs: float | None, yes: bool, demonstrations: str | None,
) -> None:  # fmt: skip
    """Go on training with an edited recipe, from the trained weights and with the same members.

    Anything may change except the base model and its full or LoRA setup. EDITED.toml gets a section [parent], and can be
    edited and continued again. Edits of its reward file and of its data files are taken too. The node may be running or not.

    \b
    For example:
      p2prl recipe continue mine.toml
      p2prl recipe continue --set learner.learning_rate=5e-5
      p2prl recipe continue --version 120      go back to an earlier version
    """
    from p2prl.core.runs import find_run
    from p2prl.operations.successor import ContinueRequest, continue_run

    home = home_of(ctx)
    request = ContinueRequest(
        edited=edited,
        settings=parse_params(overrides),
        environment=environment,
        test=test,
        demonstrations=demonstrations,
        params=parse_params(params),
        step=step,
        best=best,
        origin=origin,
        key=key,
        trust_code=trust_code,
        is_dry=dry_run,
        epochs=epochs,
        members_steps=steps_of_members(home),
        is_confirmed=yes,
    )
    releases = None if dry_run else _releases_of_peers(home)  # now, since the node restarts for the successor
    made = continue_run(home, request, Terminal())
    num_outdated = sum(is_older(software, made.needs) for software in releases or ())
    if wants_json(ctx, as_json):
        planned = {"recipe": made.recipe, "parent": made.parent, "step": made.step, "changes": made.changes}
        signed = {
            "swarm": made.swarm,
            "state_hash": made.state_hash,
            "optimiser_step": made.optimiser_step,
            "members_too_old": num_outdated,
        }
        print_json({"schema": 1, **planned, **({} if dry_run else signed)})
        return
    verb = "would continue" if dry_run else f"(swarm {made.swarm[:8]}) continues"
    echo(f"{made.recipe} {verb} the swarm {made.parent[:8]} from version {made.step}.")
    for change in made.changes:
        echo(f"  {change}")
    if dry_run:
        return
    echo(_consequences(made))
    if find_run(home).recipe.swarm_id.hex() != made.swarm:  # the node is in another run
        echo(f"Start it{'' if releases is None else ' when the node has stopped'}: {home.command} run {made.swarm[:8]}")
        return
    if num_outdated:
        echo(f"! {num_outdated} of them run a release before {made.needs}, and stay in the old swarm until they update")
    echo(f"Start it: {home.command} run" if releases is None else "The running node switches within seconds.")


def _releases_of_peers(home: Home) -> list[str] | None:
    """Return the software of each peer; None without a running node."""
    try:
        return [peer.software for peer in attach(home).peers() if peer.software and not peer.is_absent]
    except NoDaemon:
        return None


def _consequences(made: Successor) -> str:
    if made.optimiser_step is not None:
        optimiser = f"goes on from its checkpoint at version {made.optimiser_step}"
    elif made.optimiser_change:
        optimiser = f"starts anew, since {made.optimiser_change} changed"
    else:
        optimiser = f"starts anew: this home has no checkpoint at or shortly before version {made.step}"
    members = "follow by themselves" if made.members_follow else f"must agree with `{FRIENDS_PROGRAM} recipe follow`"
    return (
        f"weights:    those of version {made.step}, bit for bit ({made.state_hash[:8]})\n"
        f"optimiser:  {optimiser}\n"
        f"members:    {members}{'; invites and cards stay valid' * made.invites_stay}"
    )


@click.command()
@click.argument("swarm", required=False, metavar="[ID]")
@consent_option
@json_command
def follow(ctx: click.Context, swarm: str | None, trust_code: bool | None, as_json: bool) -> None:
    """Move this node to a successor of its swarm, or agree to a successor's reward code.

    `p2prl status` says when there is one, and what it changes. ID defaults to the newest successor.
    """
    from p2prl.operations.successor import follow_successor

    followed = follow_successor(home_of(ctx), swarm, trust_code, Terminal())
    recipe = followed.recipe
    if wants_json(ctx, as_json):
        facts = {
            "recipe": recipe.name,
            "swarm": recipe.swarm_id.hex(),
            "step": recipe.start.step,
            "changes": followed.changes,
        }
        print_json({"schema": 1, **facts, "runs_reward_code": followed.runs_reward_code})
        return
    echo(
        f"This node follows {recipe.name} (swarm {recipe.swarm_id.hex()[:8]}): at once if it runs, else at its next start."
    )
    if recipe.has_reward_code and not followed.runs_reward_code:
        echo("It does not run the recipe's reward code, so it is a worker. To let it learn too, add --trust-code.")
