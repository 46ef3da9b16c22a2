"""Find the weights of a home's versions, or rebuild them from deltas. A state file holds a version's full weights."""

import json
import os
import re
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from p2prl.core.lineage import Lineage
from p2prl.errors import BadRecord, ConfigError, StoreError
from p2prl.node.storage.stored_chain import StoredChain, reading
from p2prl.records import Hash, Version
from p2prl.runtime.database import swarm_key
from p2prl.runtime.memory_files import memory_files_of
from p2prl.runtime.paths import Home
from p2prl.versions.chain.download_plan import WeightSource, cheapest_path, sources_of
from p2prl.versions.chain.publish_plan import changes_nothing
from p2prl.versions.chain.recovery import find_recoveries
from p2prl.versions.chain.table import GOOD_STEP, MISSED_STEP
from p2prl.versions.transfer.partial import content_path
from p2prl.versions.weight_files import why_state_invalid

_NAME = re.compile("[0-9a-f]{64}")


class StoredWeights(StoredChain):
    def weights_file(self, version: Version, folder: Path, base: Callable[[], Path]) -> Path:
        """Return a state file in `folder`, where no running node deletes it; made from deltas when it isn't here.

        `base` prepares the base model. Raises StoreError when the state can't be made either.
        """
        if version.step == 0:
            return base()
        if (holder := self.swarm_containing(version.step)) is not self:
            return holder.weights_file(version, folder, base)
        if version == self.base:
            return self._start(folder, base)
        if (linked := _link_into(content_path(self.home.states, version.hash), folder)) is not None:
            return linked
        if (
            (best := self.kept_at(version.step))
            and best.version == version
            and best.is_saved
            and (linked := _link_into(best.path, folder))
        ):
            return linked
        if (copied := _copy_from_running_node(self.home, version, folder)) is not None:
            return copied
        path = cheapest_path(version, self._deltas(), _hashes_in(self.home.states) | {self.base.hash})
        if path is None:
            raise StoreError(
                f"the weights of version {version.step} are not on this disk; there are: {format_steps(self.steps_here())}"
            )
        from p2prl.versions.deltas import delta  # numpy: only where it is needed

        assert path.base is not None, "deltas have a base"
        state = (
            self._start(folder, base)
            if path.base.hash == self.base.hash
            else _link_into(content_path(self.home.states, path.base.hash), folder)
        )
        files = [content_path(self.home.blobs, source.content.content_hash) for source in path.sources]
        deltas = [linked for file in files if (linked := _link_into(file, folder)) is not None]
        if state is None or len(deltas) < len(files):
            raise StoreError(f"the node has just deleted files that version {version.step} is made from; try again")
        rebuilt = folder / f"rebuilt {version.hash.hex()}"
        try:
            for begin in range(0, len(deltas), delta.MAX_MERGED):
                chunk = slice(begin, begin + delta.MAX_MERGED)
                delta.apply_into(state, deltas[chunk], rebuilt, expected=path.sources[chunk][-1].version.hash)
                state = rebuilt
        except (BadRecord, OSError) as error:
            raise StoreError(
                f"version {version.step} can't be made from the deltas here: {error}. See: p2prl weights verify"
            ) from error
        return state

    def files_to_rebuild(self, *versions: Version) -> set[Path] | None:
        """Return the files that these versions consist of; None if one of them can't be made from this disk."""
        states = _hashes_in(self.home.states) | {self.base.hash}
        recoveries = find_recoveries(versions, self.chain, states, _hashes_in(self.home.blobs))
        if recoveries.keys() != set(versions):
            return None
        files = set[Path]()
        for root, deltas in recoveries.values():
            files.add(self.home.start if root.hash == self.base.hash else content_path(self.home.states, root.hash))
            files.update(content_path(self.home.blobs, delta.content_hash) for delta in deltas)
        return files

    def _start(self, folder: Path, base: Callable[[], Path]) -> Path:
        if not self.base.step:
            return base()
        if kept := _link_into(self.home.start, folder, self.base.hash.hex()):
            return kept
        if origin := self.of(self.recipe.parent.origin):
            with suppress(ConfigError, StoreError):
                if (version := origin.version(self.base.step)).hash == self.base.hash:
                    return origin.weights_file(version, folder, base)
        raise StoreError(
            f"version {self.base.step}, which this recipe starts from, is not here; start the node to fetch it"
        )

    def steps_here(self) -> list[int]:
        """Steps whose weights are on the disk or can be made from it, beginning with the one that the recipe starts from."""
        states = _hashes_in(self.home.states) | {self.base.hash}
        deltas = self._deltas()
        steps = [self.base.step]
        kept = filter(None, [] if self.recipe.warm_start_step in self.ids else [self.kept_warm_start()])
        for version in (*kept, *(manifest.version for manifest in self.chain)):
            if cheapest_path(version, deltas, states) is not None:
                steps.append(version.step)
                states.add(version.hash)  # ends the search for its children here
        return steps

    def last_good_step(self) -> int:
        """Return the newest step; if learners report a regression, the last good one whose weights are here."""
        if not self.chain:
            return self.base.step
        good = self._saved_step(GOOD_STEP)  # saved by `evaluation.cross_check`
        here = self.steps_here() if 0 <= good < self.head.step else []
        return max((step for step in here if 0 < step <= good), default=self.head.step)

    def newest_known_step(self) -> int:
        """Return the highest step that the run is known to have reached: here, at its leader, or where a successor starts."""
        links = Lineage(self.recipe, self.home).links.values()
        starts = (link.recipe.start.step for link in links if link.parent == self.recipe)
        return max(self.head.step, self._saved_step(MISSED_STEP), *starts)

    def _saved_step(self, name: str) -> int:
        """Return a step from the table `marks`, or -1."""
        if not self.home.database.is_file():
            return -1
        with reading(self.home.database) as connection:
            row = connection.execute("SELECT value FROM marks WHERE name = ?", (swarm_key(name, self.recipe.swarm_id),))
            return (row.fetchone() or (-1,))[0]

    def _deltas(self) -> dict[Version, list[WeightSource]]:
        """Return the deltas on the disk, by the version that they give."""
        here = _hashes_in(self.home.blobs)
        return {
            version: [
                each
                for each in sources
                if each.content.base and (each.content.content_hash in here or changes_nothing(each.content, version))
            ]
            for version, sources in sources_of(self.chain).items()
        }


def _hashes_in(folder: Path) -> set[Hash]:
    return {bytes.fromhex(path.name) for path in folder.glob("??/*") if _NAME.fullmatch(path.name)}


def _copy_from_running_node(home: Home, version: Version, folder: Path) -> Path | None:
    """Copy a version that the home's node has in memory, which is much quicker than applying an hour of deltas."""
    try:
        pid = int(json.loads(home.node_file.read_bytes())["pid"])
    except OSError, ValueError, LookupError, TypeError:  # no node runs
        return None
    copy = folder / version.hash.hex()
    for path in memory_files_of(pid):
        try:
            # Only the copy is checked for certain: the node may patch its file at any moment.
            if not why_state_invalid(path, version.hash) and not why_state_invalid(
                shutil.copyfile(path, copy), version.hash
            ):
                return copy
        except OSError:
            pass
        copy.unlink(missing_ok=True)
    return None


def _link_into(path: Path, folder: Path, name: str = "") -> Path | None:
    """Link a file into `folder`, or copy it; None when it isn't here."""
    kept = folder / (name or path.name)
    try:
        try:
            os.link(path, kept)
        except FileExistsError:
            return kept
        except OSError:  # another disk, or one without links
            shutil.copyfile(path, kept)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"can't copy {path} to {folder}: {error.strerror}; free some space") from error
    return kept


def format_steps(steps: Sequence[int]) -> str:
    """Format 1, 2, 3, 7 as "1-3, 7"."""
    parts: list[list[int]] = []
    for step in steps:
        if parts and step == parts[-1][-1] + 1:
            parts[-1].append(step)
        else:
            parts.append([step])
    return ", ".join(f"{part[0]}" if len(part) == 1 else f"{part[0]}-{part[-1]}" for part in parts)
