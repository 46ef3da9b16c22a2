"""Measure what a home has on its disk. Every file counts once, under the first kind that contains it."""

import contextlib
import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from p2prl.runtime.paths import Home

KINDS = {
    "versions": "versions of this recipe",
    "checkpoints": "optimiser checkpoints and gradients of this recipe",
    "other_recipes": "versions and checkpoints of other recipes",
    "database": "the database and the records of your credit",
    "logs": "logs",
    "data": "data sets and the files of reward code",
    "compiled": "compiled models",
    "other": "other files",
    "models": "base models and reward models",
    "archive": "the archive of trained rollouts",
}
OUTSIDE_LIMIT = ("models", "archive")  # models don't grow, and the archive has `storage.archive`


class DiskAccount(NamedTuple):
    by_kind: Mapping[str, int]  # bytes, by the keys of KINDS

    @property
    def limited_bytes(self) -> int:
        """The bytes that count towards `storage.cache`."""
        return sum(size for kind, size in self.by_kind.items() if kind not in OUTSIDE_LIMIT)

    @property
    def total_bytes(self) -> int:
        return sum(self.by_kind.values())


def measure_home(home: Home) -> DiskAccount:
    """Measure the home of one swarm. Blocks: not for the event loop."""
    shared = home.of(b"")
    paths = {
        "compiled": compile_caches(home),
        "models": (home.models, home.own_models, home.reward_models, home.cache / "merged"),
        "archive": (shared.archive,),
        "versions": (home.states, home.blobs, home.start.parent, home.dropped),
        "checkpoints": (home.checkpoints, home.parts),
        "other_recipes": weight_folders(shared),
        "database": (*home.state.glob(f"{home.database.name}*"), *home.state.glob("*.manifests")),
        "logs": (home.logs,),
        "data": (home.datasets, shared.data, home.scratch, home.reward_scratch),
        "other": (home.config, home.state, home.cache),
    }
    seen = set[tuple[int, int]]()
    sizes = {kind: sum(each.st_size for each in files_under(roots, seen)) for kind, roots in paths.items()}
    return DiskAccount({kind: sizes[kind] for kind in KINDS})


def weight_folders(home: Home) -> tuple[Path, ...]:
    return home.states, home.blobs, home.start.parent, home.checkpoints, home.parts, home.dropped


def compile_caches(home: Home) -> tuple[Path, ...]:
    return home.compiled, home.models / ".vllm"


def files_under(roots: Iterable[Path], seen: set[tuple[int, int]] | None = None) -> Iterator[os.stat_result]:
    """Yield the files at or under `roots`, which alone may be symbolic links. With `seen`, each inode is visited once."""
    waiting = [os.path.realpath(root) for root in roots]
    while waiting:
        path = waiting.pop()
        with contextlib.suppress(OSError):  # it was just deleted
            found = os.lstat(path)
            if seen is not None:
                if (found.st_dev, found.st_ino) in seen:
                    continue
                seen.add((found.st_dev, found.st_ino))
            if stat.S_ISDIR(found.st_mode):
                waiting += [os.path.join(path, name) for name in os.listdir(path)]
            elif stat.S_ISREG(found.st_mode):
                yield found
