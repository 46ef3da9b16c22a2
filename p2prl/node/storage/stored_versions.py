"""Open the versions of a run in a node's home (its data directory), whether the daemon runs or not."""

from p2prl.core.runs import find_run
from p2prl.node.storage import best_advice
from p2prl.node.storage.stored_chain import stored_curves as stored_curves
from p2prl.node.storage.stored_ranking import StoredRanking
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home


class StoredVersions(StoredRanking):
    """All that a home knows of a run: its chain and curves, its weights, its best version, and the warnings about that."""

    def best_warnings(self) -> list[str]:
        return best_advice.best_warnings(self)

    def worse_than_best(self, step: int) -> str:
        return best_advice.worse_than_best(self, step)


def read_versions(home: Home, name: str = "") -> StoredVersions:
    """Read a home, for the run `name` or the recipe that ran last.

    Raises ConfigError if it has no run, StoreError for files that can't be read.
    """
    return versions_of(home, *find_run(home, name, as_written=not name))


def versions_of(home: Home, recipe: Recipe, text: str) -> StoredVersions:
    """Read a home for one recipe. Raises StoreError."""
    return StoredVersions.read(home, recipe, text)
