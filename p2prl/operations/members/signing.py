"""Find the key that may sign for a swarm, and sign a successor with it."""

import time
from itertools import islice, takewhile
from pathlib import Path

from p2prl.core.lineage import VerifiedSuccessor, read_successor
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError
from p2prl.evaluation.curves import curves
from p2prl.node.storage.stored_versions import StoredVersions
from p2prl.recipe import Recipe
from p2prl.records import MAX_ANCESTORS, Roster, Successor
from p2prl.runtime import codec
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home

MAX_CURVES = 64  # training metrics whose history a successor carries


def founder_key(home: Home, recipe: Recipe, key: Path | None) -> Identity:
    """Load the founder's private key from `key` or its default path. Raises ConfigError if it is missing or wrong."""
    path = key or home.founder
    if not path.exists():
        raise ConfigError(f"the founder's key is not at {path}. Say where it is with --key FILE")
    founder = Identity.load(path)
    if founder.peer_id != recipe.learner.founder:
        raise ConfigError(f"{path} is not the key of this swarm's founder, {recipe.learner.founder}. Use --key FILE")
    return founder


def find_signer(home: Home, parent: Recipe, key: Path | None) -> Identity:
    return founder_key(home, parent, key) if parent.learner.founder else Identity.load(home.identity)


def stopped_learners(versions: StoredVersions) -> list[str]:
    """Return the learners of the founder's roster that the others have stopped."""
    remaining = {learner.peer_id for learner in versions.roster.learners} if versions.roster else set()
    named = Rosters(versions.recipe, versions.home.roster, SystemClock()).learners()
    return [peer for peer in named if peer not in remaining]


def sign_successor(
    home: Home,
    signer: Identity,
    versions: StoredVersions,
    origin_versions: StoredVersions,
    recipe: Recipe,
    text: str,
    *,
    takes_over: bool = False,
) -> VerifiedSuccessor:
    """Sign the successor, with the training curves so far and a new roster (the list of authorised learners)."""
    parent = versions.recipe
    roster = b""
    if parent.learner.founder:
        before = versions.roster
        learners = tuple(learner for learner in before.learners if learner.expires_at > time.time()) if before else ()
        if not learners:
            raise ConfigError(f"every learner's permission has expired. First: {home.command} swarm roster --renew")
        roster = codec.sign_record(Roster(number=1, learners=learners), signer, recipe.swarm_id)
    rows = curves.thinned(
        {step: values for step, values in origin_versions.curves().items() if step <= recipe.start.step}
    )
    # The column "t" holds the steps, which are stored apart.
    named = [(name, tuple(column)) for name, column in curves.columns(rows).items() if name != "t"]
    ancestors = takewhile(versions.ids.__contains__, range(recipe.start.step, 0, -1))
    record = Successor(
        parent=versions.recipe_text,
        recipe=text,
        roster=roster,
        steps=tuple(rows),
        curves=dict(named[:MAX_CURVES]),
        takes_over=takes_over,
        ancestors=tuple(versions.ids[step][:8] for step in islice(ancestors, MAX_ANCESTORS)),
    )
    return read_successor(codec.sign_record(record, signer, parent.swarm_id), parent)
