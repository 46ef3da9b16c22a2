"""The weight files on this node's disk, by hash: states (full weights) and contents (downloaded deltas and anchors).

An anchor is a published state. Contents and their partial downloads (parts) are in the `blobs` folder.

A file gets its name only after it was synced to the disk, so a named file is whole, even after a crash.
Half-written files are deleted at the start. Later damage is found when a file is used. Methods may block: call them in a
thread. The list may be read from any thread.
"""

import os
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from blake3 import blake3

from p2prl.errors import PeerError, StoreError
from p2prl.models.state import state_hash
from p2prl.records import Hash
from p2prl.versions.chain.contents import hash_file
from p2prl.versions.chain.retention import DiskUsage, Garbage
from p2prl.versions.transfer.partial import commit, part_bytes, part_paths, unfinished_downloads
from p2prl.versions.transfer.partial import content_path as path_of

STAGED = ".staged"
_NAME_CHARS = 64


def staged_path(folder: Path, kind: str) -> Path:
    """Return the path at which this process writes a file before naming it; each `kind` has its own."""
    return folder / f".{kind}.{os.getpid()}{STAGED}"


class WeightStore:
    """An index of the weight files on disk. Call `open` first."""

    def __init__(self, states: Path, blobs: Path) -> None:
        self._states = states
        self._blobs = blobs
        self._state_bytes: dict[Hash, int] = {}
        self._content_bytes: dict[Hash, int] = {}
        self._part_bytes: dict[Hash, int] = {}
        self._numbers = count()

    def open(self) -> None:
        """Delete half-written files, then list the others."""
        self.sweep()
        self.scan()

    def scan(self) -> None:
        """List the files without changing any, as another process may be writing here."""
        with self._as_store_error("read"):
            self._state_bytes = dict(_hashed_files(self._states))
            self._content_bytes = dict(_hashed_files(self._blobs))
            names = {bytes.fromhex(path.name[1 : 1 + _NAME_CHARS]) for path in unfinished_downloads(self._blobs)}
            self._part_bytes = {name: part_bytes(self._blobs, name) for name in names}

    def sweep(self, spare_pid: int | None = None) -> None:
        """Delete the half-written files of all processes except `spare_pid`.

        Complete files of dead processes are added to the list, so that they can be deleted when they are not needed.
        """
        ours = f".{spare_pid}{STAGED}"
        with self._as_store_error("tidy"):
            for folder in (self._states, self._blobs):
                for path in [*folder.glob(f".*{STAGED}"), *folder.glob(f"*/.*{STAGED}")]:
                    if not path.name.endswith(ours):
                        path.unlink(missing_ok=True)
            for table, folder in ((self._state_bytes, self._states), (self._content_bytes, self._blobs)):
                for name, num_bytes in _hashed_files(folder):
                    table.setdefault(name, num_bytes)

    @property
    def held(self) -> DiskUsage:
        return DiskUsage(dict(self._state_bytes), dict(self._content_bytes), dict(self._part_bytes))

    def has_state(self, name: Hash) -> bool:
        return name in self._state_bytes

    def has_content(self, name: Hash) -> bool:
        return name in self._content_bytes

    def state_path(self, name: Hash) -> Path:
        return path_of(self._states, name)

    def content_path(self, name: Hash) -> Path:
        return path_of(self._blobs, name)

    def staged_state(self) -> Path:
        """Return a new path at which to write a state before it is verified."""
        return staged_path(self._states, f"state{next(self._numbers)}")

    def add_state(self, staged: Path, name: Hash) -> None:
        """Give a verified state its name. `staged` is removed even when that fails."""
        try:
            with self._as_store_error("keep"):
                commit(staged, self.state_path(name))
        finally:
            staged.unlink(missing_ok=True)
        self.found_state(name)

    def found_state(self, name: Hash) -> None:
        """List a state that another process may have written."""
        _update_index(self._state_bytes, name, self.state_path(name))

    def found_content(self, name: Hash) -> None:
        _update_index(self._content_bytes, name, self.content_path(name))
        if name in self._content_bytes:
            self._part_bytes.pop(name, None)

    def found_part(self, name: Hash) -> None:
        """List the partial file of an interrupted download."""
        self._part_bytes.pop(name, None)
        if name not in self._content_bytes and (num_bytes := part_bytes(self._blobs, name)):
            self._part_bytes[name] = num_bytes

    def forget_state(self, name: Hash) -> None:
        """Remove a state from the list. Its file stays for its readers, until it is overwritten."""
        self._state_bytes.pop(name, None)

    def drop_state(self, name: Hash) -> None:
        self.collect(Garbage(frozenset({name}), frozenset()))

    def drop_content(self, name: Hash) -> None:
        self.collect(Garbage(frozenset(), frozenset({name})))

    def drop_parts(self, keep: AbstractSet[Hash]) -> None:
        """Delete the partial files of unfinished downloads, except those of the contents in `keep`."""
        names = {name.hex() for name in keep}
        self._part_bytes = {name: num_bytes for name, num_bytes in self._part_bytes.items() if name in keep}
        self._unlink(path for path in unfinished_downloads(self._blobs) if path.name[1 : 1 + _NAME_CHARS] not in names)

    def collect(self, garbage: Garbage) -> None:
        """Delete files and remove them from the list. Raises StoreError only after trying all."""
        tables = (self._state_bytes, self._content_bytes, self._part_bytes)
        for table, names in zip(tables, (garbage.states, garbage.contents, garbage.parts), strict=True):
            for name in names:
                table.pop(name, None)
        parts = [path for name in garbage.parts for path in part_paths(self._blobs, name)]
        self._unlink([*map(self.state_path, garbage.states), *map(self.content_path, garbage.contents), *parts])

    def _unlink(self, paths: Iterable[Path]) -> None:
        failures = []
        for path in paths:
            try:
                path.unlink(missing_ok=True)
            except OSError as error:
                failures.append(error)
        with self._as_store_error("drop"):
            if failures:
                raise failures[0]

    @contextmanager
    def _as_store_error(self, what: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            why = error.strerror or error
            raise StoreError(
                f"can't {what} weights in {self._states.parent}: {why}; free some space, or give this user the folder"
            ) from error


def why_state_invalid(path: Path, name: Hash) -> str:
    """Return the reason why a file is not the state with this hash, "" when it is."""
    try:
        return "" if state_hash(path) == name else "its hash is another"
    except (PeerError, StoreError) as error:
        return str(error)


def why_content_invalid(path: Path, name: Hash) -> str:
    """Return the reason why a file is not the content with this hash, "" when it is. Old releases hashed the whole file."""
    try:
        if hash_file(path) == name or blake3(max_threads=blake3.AUTO).update_mmap(path).digest() == name:
            return ""
        return "its hash is another"
    except OSError as error:
        return str(error.strerror or error)


def _hashed_files(folder: Path) -> Iterable[tuple[Hash, int]]:
    for path in folder.glob("??/*"):
        if len(path.name) == _NAME_CHARS and path.name.startswith(path.parent.name):
            try:
                yield bytes.fromhex(path.name), path.stat().st_size
            except (ValueError, FileNotFoundError):  # not our file, or just deleted
                continue


def _update_index(table: dict[Hash, int], name: Hash, path: Path) -> None:
    try:
        table[name] = path.stat().st_size
    except OSError:
        table.pop(name, None)
