"""Options and helpers shared by the commands that administer a public swarm.

A swarm's founder is the key that created it. The founder signs the roster: the list of learners (the peers allowed to train
the model), each with an expiry date. Without a founder, every member may train unless the recipe lists the learners.
"""

import shlex
import time
from pathlib import Path

import click

from p2prl.cli.advice import names_the_run
from p2prl.cli.render import echo
from p2prl.core.roster import Rosters
from p2prl.core.runs import find_run
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.clock import utc_date
from p2prl.runtime.identity import friendly_name
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM

DAY_S = 86400
DAYS = 90
KEY_HELP = "The file of the founder's key, which may be on a USB drive. Default: the one in this node's home."
DAYS_HELP = "How many days your signature stays valid."
key_option = click.option("--key", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE", help=KEY_HELP)
days_option = click.option("--days", type=click.IntRange(1, 3650), default=DAYS, show_default=True, help=DAYS_HELP)
recipe_option = click.option(
    "--recipe", "name", metavar="NAME", callback=names_the_run, help="The swarm's recipe. Default: the last one run."
)
out_option = click.option(
    "--out", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE", help="Write the signed list to this file."
)


def write_signed(out: Path, *texts: str) -> None:
    """Write a roster, a list of helpers or both, for `p2prl swarm roster FILE`. Raises ConfigError."""
    try:
        out.write_text("".join(f"{text}\n" for text in texts))
    except OSError as error:
        raise ConfigError(
            f"can't write {out}: {error.strerror}. Try another file: p2prl swarm roster --out FILE"
        ) from None
    echo(f"Wrote {out}. On a node of the swarm: {FRIENDS_PROGRAM} swarm roster {shlex.quote(out.name)}", err=True)


def find_recipe(home: Home, name: str | None) -> tuple[Recipe, str]:
    """Return the current recipe of the swarm `name` (default: the last one run), and its text."""
    if name is None and not home.last_recipe.is_file():
        raise ConfigError("which swarm? Name its recipe with --recipe; `p2prl recipe show` lists them")
    return find_run(home, name or str(home.last_recipe))


def find_public_recipe(home: Home, name: str | None) -> tuple[Recipe, str]:
    """Like `find_recipe`, for a swarm that must have a founder."""
    recipe, text = find_recipe(home, name)
    if not recipe.learner.founder:
        raise ConfigError(
            f"{recipe.name} has no founder, so every member can change the model. "
            "To remove a member: p2prl swarm revoke NAME. "
            "To create a public swarm, which starts from the base model: "
            f"p2prl swarm create {recipe.run_id}"
        )
    return recipe, text


def open_committee_clause(recipe: Recipe) -> str:
    """Return a clause for "only learners can change the model" if others may contribute gradients too, else ""."""
    if not recipe.plans_sharing:
        return ""
    if recipe.learner.members == "any":
        return ", and any member that computes gradients for them"
    return ", and helpers that the founder accepts" if recipe.learner.founder else ""


def describe_learners(recipe: Recipe, rosters: Rosters, *, is_guest: bool = False) -> str:
    """Explain to the user who may train this swarm's model. `is_guest`: they joined by invite, so omit admin advice."""
    if not recipe.learner.founder:
        if recipe.learner.learners:
            num_learners = len(recipe.learner.learners)
            others = open_committee_clause(recipe)
            return f"Only the {num_learners} learners that the recipe names can change the model{others}."
        text = "This swarm is among friends: every member can change the model."
        advice = (
            " Before strangers join, create a public swarm, in which you choose the learners: p2prl swarm create RECIPE"
        )
        return text if is_guest else text + advice
    text = f"In this swarm only learners that the founder names can change the model{open_committee_clause(recipe)}."
    if rosters.newest is None:
        return f"{text} This node gets the list of learners when it connects."
    learners = rosters.learners()
    expiry = utc_date(rosters.until())
    if not learners:
        return (
            f"{text} There is no learner now, so the model stays as it is.\n"
            "The founder renews their permission with: p2prl swarm roster --renew"
        )
    if len(learners) > 2:
        return f"{text} There are {len(learners)}, the last one until {expiry}."
    if len(learners) == 2:
        return (
            f"{text} There are 2, until {expiry}. Each checks the other's versions and warns of bad ones. "
            "With three learners, two can stop one that publishes bad versions."
        )
    text += (
        f" There is one learner, whose permission ends on {expiry}. While that machine is off, nobody trains. "
        "Also, nobody cross-checks its versions."
    )
    return text if is_guest else f"{text} The founder can add a learner with: p2prl swarm roster --add PEER"


def roster_table(rosters: Rosters) -> str:
    """Return one line per learner in the roster, with its peer id, name and expiry."""
    learners = () if rosters.newest is None else rosters.newest.learners
    return "\n".join(
        f"  {learner.peer_id}  {friendly_name(learner.peer_id)}, {_describe_expiry(learner.expires_at)}"
        for learner in learners
    )


def _describe_expiry(expires_at: int) -> str:
    if not expires_at:
        return "revoked"
    return f"{'until' if expires_at > time.time() else 'no longer since'} {utc_date(expires_at)}"
