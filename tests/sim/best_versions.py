"""Compare the weights that nodes export or restore as the best with the true ancestors of their heads."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from unittest import mock

from p2prl.errors import ConfigError, StoreError
from p2prl.evaluation.loops.best_keeper import BestKeeper
from p2prl.node.storage.stored_versions import StoredVersions, versions_of
from p2prl.records import Version
from p2prl.step_records import RESTORED_STEP
from tests.sim.life import Life
from tests.sim.swarm import Swarm

ANCESTOR = "the best version is an ancestor of the head"


def stored(swarm: Swarm, number: int) -> StoredVersions:
    """Return what commands would read in a running node's home, for which the simulated database must be a file."""
    place = swarm.places[number]
    with contextlib.closing(sqlite3.connect(place.home.database)) as file:
        file.execute("PRAGMA synchronous = OFF")
        place.database._connection.backup(file)
    return versions_of(place.home, swarm.lives[number].context.recipe, "")


def weights_before(swarm: Swarm, version: Version) -> set[bytes]:
    """Return the hashes of a version and of all its ancestors, across recipes."""
    wanted = {(version.step, version.hash)}
    for each in reversed(swarm.recorder.published.values()):
        if (each.manifest.version.step, each.manifest.version.hash) in wanted:
            wanted.add((each.manifest.parent.step, each.manifest.parent.hash))
    return {weights for _, weights in wanted}


def false_export(swarm: Swarm, versions: StoredVersions) -> str:
    try:
        best = versions.version(versions.best()[0])
    except ConfigError, StoreError:  # It would export nothing.
        return ""
    return "" if best.hash in weights_before(swarm, versions.head) else f"would export {best} under {versions.head}"


def false_restorations(swarm: Swarm) -> Iterator[str]:
    for each in swarm.recorder.published.values():
        manifest = each.manifest
        if RESTORED_STEP in manifest.metrics and manifest.version.hash not in weights_before(swarm, manifest.parent):
            yield f"node {each.node} restored other weights as {manifest.version}"


@contextlib.contextmanager
def watched(swarm: Swarm, broke: Callable[[str], None]) -> Iterator[None]:
    """Try an export whenever a node's chain has changed otherwise than by its next version, before peers can correct it."""
    update = BestKeeper.update
    checked: dict[Life, int] = {}

    def update_and_export(keeper: BestKeeper, *args) -> None:
        update(keeper, *args)
        for number, life in swarm.lives.items():
            num_breaks = life.stores.evaluation.table.num_breaks
            if checked.get(life, 0) == num_breaks or swarm.places[number].is_disk_bad:
                continue
            versions = stored(swarm, number)
            if detail := false_export(swarm, versions):
                broke(f"{swarm.now:.0f} s: node {number} {detail}")
            if versions.head == life.stores.versions.head:  # The head is stored a moment after it moves.
                checked[life] = num_breaks
            versions.home.database.unlink()

    with mock.patch.object(BestKeeper, "update", update_and_export):
        yield
