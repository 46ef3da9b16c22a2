"""Choose the key with which a home appears in a swarm."""

from pathlib import Path

from p2prl.core.roster import Rosters
from p2prl.recipe import Recipe
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home


def open_identity(home: Home, recipe: Recipe) -> tuple[Identity, Path]:
    """Return the node's key in the swarm, and its file. Raises ConfigError.

    Each public swarm (with its successors) gets its own key, so that nobody can link the node across
    swarms. The key is derived from the home's identity, so a backup of that file is enough.
    """
    own = Identity.load(home.identity)
    swarm_home = home.of(recipe.swarm_id)
    if not recipe.learner.founder:  # a private swarm
        return own, home.identity
    roster = Rosters(recipe, swarm_home.roster, SystemClock()).newest  # the founder's signed list of learners
    if roster is not None and own.peer_id in (learner.peer_id for learner in roster.learners):
        return own, home.identity  # the roster names the home's own key
    key = own.for_swarm(recipe.root_id)
    if not swarm_home.swarm_identity.exists():
        swarm_home.swarm_identity.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        key.save(swarm_home.swarm_identity)
    return key, swarm_home.swarm_identity
