"""Accept and revoke the helpers of a public swarm: the volunteers that compute gradients for the leader."""

import time
from collections.abc import Collection, Sequence

from p2prl.core.helper_list import Helpers
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.identity import Identity, friendly_name, is_peer_id
from p2prl.runtime.paths import Home
from p2prl.runtime.text import quote
from p2prl.telemetry.status import HelperRow


def find_helper(rows: Sequence[HelperRow], typed: str) -> str | None:
    """Return the id of the row with this id or name. Raises ConfigError if several have it, since anybody can take a name."""
    if is_peer_id(typed):
        return typed if any(row.peer_id == typed for row in rows) else None
    found = [row.peer_id for row in rows if typed in (row.name, friendly_name(row.peer_id))]
    if len(found) > 1:
        raise ConfigError(f"{len(found)} nodes are called {quote(typed)}. Give an id instead: {', '.join(found[:8])}")
    return next(iter(found), None)


def accept_helpers(home: Home, recipe: Recipe, founder: Identity, peers: Collection[str]) -> Helpers:
    """Sign a list with these further helpers into the home, where a running node finds it. Raises ConfigError."""
    if not recipe.plans_sharing:
        raise ConfigError(
            f"the leader of {recipe.name} computes every gradient itself, so helpers would get no work. To change that: "
            f"{home.command} recipe continue --set learner.committee=16"
        )
    helpers = Helpers(recipe, home)
    helpers.sign(founder, time.time(), accept=peers)
    return helpers


def revoke_helpers(home: Home, recipe: Recipe, founder: Identity, peers: Collection[str]) -> Helpers:
    helpers = Helpers(recipe, home)
    helpers.sign(founder, time.time(), revoke=peers)
    return helpers
