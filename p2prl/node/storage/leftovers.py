"""Find the files that a home can do without, and choose enough of them to make room.

The last and the best version of a recipe are never among them, nor are the owner's data sets, base models, or weights
whose records this release can't read. The running recipe's own versions are left to `versions/chain/retention.py`.
"""

import contextlib
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from p2prl.core.lineage import Lineage
from p2prl.errors import ConfigError, StoreError
from p2prl.evaluation.best import find_unsaved
from p2prl.node.storage.account import compile_caches, files_under, measure_home, weight_folders
from p2prl.node.storage.stored_versions import StoredVersions, read_versions
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home

COMPILED_SHARE = 0.2  # of the limit
IN_USE_S = 3600.0  # a command may still be using a folder that changed so recently


class Leftover(NamedTuple):
    what: str
    paths: tuple[Path, ...]

    def delete(self) -> None:
        for path in self.paths:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                with contextlib.suppress(OSError):
                    path.unlink()


def of_other_recipes(home: Home, recipe: Recipe) -> list[Leftover]:
    """Return what recipes other than this one left behind, the least useful first. It verifies their records, slowly."""
    of_replaced = list[Leftover]()
    of_stopped = list[Leftover]()  # runs that the owner may start again
    chosen = dict[bytes, tuple[Recipe, str] | None]()
    for versions in _other_recipes(home, recipe):
        other = versions.recipe
        folders = versions.home
        if other.root_id not in chosen:
            chosen[other.root_id] = Lineage(other, home).chosen()
        current = chosen[other.root_id]
        unsaved = (best.version for best in find_unsaved(folders.states))
        needed = versions.files_to_rebuild(*([versions.head] if versions.chain else []), *unsaved)
        if needed is None:
            continue  # the node may yet repair the last version from the other files
        if warm_start := versions.warm_start():  # Results are compared with it.
            needed |= versions.files_to_rebuild(warm_start) or set()
        # A best version with a full copy is a file at the top of the folder.
        files = (*folders.states.glob("??/*"), *folders.blobs.glob("??/*"))
        paths = (*(path for path in files if path not in needed), folders.parts, folders.checkpoints)
        what = f"checkpoints and older versions of {other.name} (swarm {folders.swarm[:8]}); its last and best one stay"
        if current and current[0].parent.generation > other.parent.generation:
            start = (folders.start.parent,) if versions.chain and folders.start not in needed else ()
            of_replaced.append(Leftover(what, (*paths, *start, folders.data, folders.evaluated)))
        else:
            of_stopped.append(Leftover(what, paths))
    return of_replaced + of_stopped


def _other_recipes(home: Home, recipe: Recipe) -> Iterator[StoredVersions]:
    """Yield the recipes whose last version is known for certain, in the order in which they last ran."""
    if not home.database.is_file():
        return
    has_lost_records = any(home.state.glob(f"{home.database.name}.corrupt-*"))
    files = set(home.recipe_files()) - {home.of(recipe.swarm_id).recipe_file}
    for file in sorted(files, key=lambda path: path.stat().st_mtime):
        with contextlib.suppress(ConfigError, StoreError):
            versions = read_versions(home, str(file))
            is_certain = versions.chain or not (has_lost_records or versions.side_manifests())
            if is_certain and versions.recipe.swarm_id != recipe.swarm_id and not versions.num_unread():
                yield versions


def of_logs_and_rewards(home: Home, recipe: Recipe) -> list[Leftover]:
    """Return the working folders of other reward files, then the rotated logs, the oldest first."""
    unused = []
    for folder in home.reward_scratch.glob("*"):
        with contextlib.suppress(OSError):
            if folder.name[:16] != recipe.reward.hash[:16] and folder.stat().st_mtime < time.time() - IN_USE_S:
                unused.append(folder)
    logs = sorted(home.logs.glob("*.[0-9]"), key=lambda path: path.suffix, reverse=True)
    return [
        Leftover("the working folders of earlier reward code", tuple(unused)),
        *(Leftover(f"the old log {path.name}", (path,)) for path in logs),
    ]


def of_compilers(home: Home, limit_bytes: int) -> list[Leftover]:
    """Return the compile caches if they exceed their share. They may only be deleted while no engine runs."""
    if sum(each.st_size for each in files_under(compile_caches(home))) <= COMPILED_SHARE * limit_bytes:
        return []
    return [Leftover("compiled models, which are compiled again when they are needed", compile_caches(home))]


def with_sizes(leftovers: Iterable[Leftover]) -> list[tuple[Leftover, list[int]]]:
    """Return those that have files, with the bytes that each file frees if they are deleted in this order."""
    num_unlinked = Counter[tuple[int, int]]()
    sized = []
    for leftover in leftovers:
        freed = []
        for file in files_under(leftover.paths):
            num_unlinked[file.st_dev, file.st_ino] += 1
            is_last_link = num_unlinked[file.st_dev, file.st_ino] == file.st_nlink
            freed.append(file.st_size if is_last_link else 0)
        if freed:
            sized.append((leftover, freed))
    return sized


def enough_of(sized: Sequence[tuple[Leftover, list[int]]], excess_bytes: float) -> list[tuple[Leftover, list[int]]]:
    """Return the first leftovers that free `excess_bytes`, or all of them."""
    taken = []
    for leftover, freed in sized:
        if excess_bytes <= 0:
            break
        taken.append((leftover, freed))
        excess_bytes -= sum(freed)
    return taken


def to_collect(home: Home, recipe: Recipe, limit_bytes: int, forget: str | None) -> list[tuple[Leftover, list[int]]]:
    """Return what to delete in a home whose node is stopped. `forget`: the id of a swarm that the owner gives up."""
    if forget is not None:
        return with_sizes([_whole_recipe(home, recipe, forget)])
    found = of_compilers(home, limit_bytes) + of_other_recipes(home, recipe) + of_logs_and_rewards(home, recipe)
    return enough_of(with_sizes(found), measure_home(home).limited_bytes - limit_bytes)


def _whole_recipe(home: Home, recipe: Recipe, swarm: str) -> Leftover:
    chosen, _ = Lineage(recipe, home).chosen() or (recipe, "")
    here = {path.name for folder in weight_folders(home.of(b"")) for path in folder.glob("?" * 16)}
    others = sorted(here - {home.of(each.swarm_id).swarm for each in (recipe, chosen)})
    matches = [name for name in others if swarm and name.startswith(swarm[:16].lower())]
    if len(matches) != 1:
        known = ", ".join(name[:8] for name in others) or "none"
        raise ConfigError(f"{swarm[:64]!r} is not the id of one other swarm with weights here. There are: {known}")
    return Leftover(f"all weights of the swarm {matches[0][:8]}", weight_folders(replace(home, swarm=matches[0])))
