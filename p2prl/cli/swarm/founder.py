"""Shared by a founder's commands: options, recipe, key, and the description of who may change the model."""

import time
from pathlib import Path

import click

from p2prl import recipe as recipes
from p2prl.core.lineage import continued
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.clock import day
from p2prl.runtime.identity import Identity, friendly_name
from p2prl.runtime.paths import Home

DAY_S = 86400
DAYS = 90
KEY_HELP = "The founder's key. Default: in this node's home. On a stick, it can stay offline."
DAYS_HELP = "Days until the learners' permission to train expires (or the swarm card does)."
key_option = click.option("--key", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE", help=KEY_HELP)
days_option = click.option("--days", type=click.IntRange(1, 3650), default=DAYS, show_default=True, help=DAYS_HELP)
recipe_option = click.option("--recipe", "name", metavar="NAME", help="The swarm's recipe. Default: the last one run.")


def founded(home: Home, name: str | None) -> tuple[Recipe, str]:
    """Return the swarm's recipe, which must name a founder, and its text."""
    if name is None and not home.last_recipe.is_file():
        raise ConfigError("which swarm? Name its recipe with --recipe; `p2prl recipe show` lists them")
    recipe, text = continued(home, *recipes.find(name or str(home.last_recipe), (home.recipes,)))
    if not recipe.learner.founder:
        raise ConfigError(
            f"{recipe.name} has no founder, so every member can change the model. To found a swarm: p2prl swarm create "
            f"{recipe.name}"
        )
    return recipe, text


def founder_key(home: Home, recipe: Recipe, key: Path | None) -> Identity:
    """Return the key that founded the swarm. Raises ConfigError where it is not here."""
    path = key or home.founder
    if not path.exists():
        raise ConfigError(f"the founder's key is not at {path}. Say where it is with --key FILE")
    founder = Identity.load(path)
    if founder.peer_id != recipe.learner.founder:
        raise ConfigError(f"{path} is not the key of this swarm's founder, {recipe.learner.founder}. Use --key FILE")
    return founder


def helpers(recipe: Recipe) -> str:
    """Return the words for those who change the model beside its learners, or ""."""
    is_open = recipe.learner.committee > 1 and recipe.learner.members == "any"
    return ", and any member that computes gradients for them" * is_open


def describe(recipe: Recipe, rosters: Rosters, *, is_guest: bool = False) -> str:
    """Say who may change the model of this swarm. A guest, who came by an invite, gets no advice for founders."""
    if not recipe.learner.founder:
        if recipe.learner.learners:
            num = len(recipe.learner.learners)
            return f"Only the {num} learners that the recipe names can change the model{helpers(recipe)}."
        text = "This swarm is among friends: every member can change the model."
        advice = " Before strangers join, found one where only learners of your choice can: p2prl swarm create RECIPE"
        return text + advice * (not is_guest)
    text = f"In this swarm only learners that the founder names can change the model{helpers(recipe)}."
    if rosters.newest is None:
        return f"{text} Their list comes from the first peer that answers."
    learners = rosters.learners()
    last = day(rosters.until())
    if not learners:
        return (
            f"{text} Nobody is one now, so the model stays as it is.\n"
            "The founder gives them more time with: p2prl swarm roster --renew"
        )
    if len(learners) > 2:
        return f"{text} There are {len(learners)}, the last one until {last}."
    if len(learners) == 2:
        return (
            f"{text} There are 2, until {last}. Each checks the other's versions and warns of bad ones; with a third one, "
            "two can stop one that publishes them."
        )
    return (
        f"{text} There is one, until {last}, with no successor: while that machine is off, nobody trains. "
        "And nobody cross-checks its versions."
        + " The founder names another one with: p2prl swarm roster --add PEER"
        * (not is_guest)
    )


def table(rosters: Rosters) -> str:
    """List the learners, one a line."""
    learners = () if rosters.newest is None else rosters.newest.learners
    return "\n".join(f"  {each.peer_id}  {friendly_name(each.peer_id)}, {_time(each.expires_at)}" for each in learners)


def _time(expires_at: int) -> str:
    if not expires_at:
        return "revoked"
    return f"{'until' if expires_at > time.time() else 'no longer since'} {day(expires_at)}"
