"""This node's weight files, by hash: states (full weights) and contents (downloaded deltas and keyframes).

A keyframe is a published state. Contents and their partial downloads (parts) are on the disk, in the `blobs` folder. A state
is in memory where there is room, on the disk, or in both places. Readers get a path, and need not know which.

A file on the disk gets its name only after it was synced, so a named file is whole, even after a crash.
Half-written files are deleted at the start. Later damage is found when a file is used or checked. Methods may block: call
them in a thread. The list may be read from any thread.
"""

import os
import shutil
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from blake3 import blake3

from p2prl.errors import PeerError, StoreError
from p2prl.models.state import state_hash
from p2prl.records import Hash
from p2prl.runtime.memory_files import MemoryFiles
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
    """An index of the weight files. Call `open` first. Without `memory`, every state is written to the disk."""

    def __init__(self, states: Path, blobs: Path, memory: MemoryFiles | None = None) -> None:
        self._states = states
        self._blobs = blobs
        self.memory = memory or MemoryFiles()
        self._in_memory: dict[Hash, tuple[Path, int]] = {}  # the file of each state, and its size
        self.spilled_bytes = 0  # of the states that went to the disk because memory had no room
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
        in_memory = {name: num_bytes for name, (_, num_bytes) in dict(self._in_memory).items()}
        return DiskUsage(dict(self._state_bytes), dict(self._content_bytes), dict(self._part_bytes), in_memory)

    def has_state(self, name: Hash) -> bool:
        return self.is_in_memory(name) or self.is_saved(name)

    def is_in_memory(self, name: Hash) -> bool:
        return name in self._in_memory

    def is_saved(self, name: Hash) -> bool:
        """Whether the state is on the disk."""
        return name in self._state_bytes

    def has_content(self, name: Hash) -> bool:
        return name in self._content_bytes

    def state_path(self, name: Hash) -> Path:
        """Return the path at which to read a state."""
        in_memory = self._in_memory.get(name)
        return self.saved_path(name) if in_memory is None else in_memory[0]

    def saved_path(self, name: Hash) -> Path:
        return path_of(self._states, name)

    def content_path(self, name: Hash) -> Path:
        return path_of(self._blobs, name)

    def stage(self, num_bytes: int) -> Path:
        """Return where to write a state: in memory if there is room. `add_state` or `unstage` must follow."""
        if (path := self.memory.create(num_bytes)) is not None:
            return path
        self.spilled_bytes += num_bytes
        return self.staged_state()

    def staged_state(self) -> Path:
        """Return a new path on the disk at which to write a state before it is verified."""
        with self._as_store_error("keep"):
            self._states.mkdir(mode=0o700, parents=True, exist_ok=True)
        return staged_path(self._states, f"state{next(self._numbers)}")

    def restage(self, name: Hash) -> Path:
        """Give up a state in memory, and return its file so that the next one is made of it. Nobody may be reading it."""
        return self._in_memory.pop(name)[0]

    def unstage(self, staged: Path) -> None:
        """Delete a staged file that will not become a state."""
        if staged in self.memory:
            self.memory.free(staged)
        elif staged.is_relative_to(self._states) or staged.is_relative_to(self._blobs):
            self._unlink([staged])

    def add_state(self, staged: Path, name: Hash) -> None:
        """Give a verified state its name. `staged` is no longer the caller's, even when that fails."""
        if staged in self.memory:
            listed, _ = self._in_memory.setdefault(name, (staged, staged.stat().st_size))
            if listed != staged:  # the state was there already, and may have readers
                self.unstage(staged)
            return
        try:
            with self._as_store_error("keep"):
                commit(staged, self.saved_path(name))
        finally:
            self.unstage(staged)
        self.found_state(name)

    def link_state(self, weights: Path, name: Hash) -> None:
        """Hold a verified file on the same disk as a state, without copying it. Raises OSError."""
        path = self.saved_path(name)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not path.exists():
            path.hardlink_to(weights)
        self.found_state(name)

    def save_state(self, name: Hash) -> None:
        """Copy a state from memory to the disk."""
        staged = self.staged_state()
        try:
            with self._as_store_error("keep"):
                shutil.copyfile(self.state_path(name), staged)
            if why := why_state_invalid(staged, name):
                raise StoreError(f"a copy of the weights in memory is wrong ({why}); check this machine's RAM and disk")
        except StoreError:
            self.unstage(staged)
            raise
        self.add_state(staged, name)

    def found_state(self, name: Hash) -> None:
        """List a state that another process may have written."""
        _update_index(self._state_bytes, name, self.saved_path(name))

    def found_content(self, name: Hash) -> None:
        _update_index(self._content_bytes, name, self.content_path(name))
        if name in self._content_bytes:
            self._part_bytes.pop(name, None)

    def found_part(self, name: Hash) -> None:
        """List the partial file of an interrupted download."""
        self._part_bytes.pop(name, None)
        if name not in self._content_bytes and (num_bytes := part_bytes(self._blobs, name)):
            self._part_bytes[name] = num_bytes

    def is_damaged(self, name: Hash, *, is_state: bool) -> bool:
        """Whether a listed file on the disk has the wrong bytes, or is gone."""
        path = self.saved_path(name) if is_state else self.content_path(name)
        if hasattr(os, "posix_fadvise"):  # the page cache would hide what the disk has
            with suppress(OSError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if is_state:
            return bool(why_state_invalid(path, name)) and self.is_saved(name)
        return bool(why_content_invalid(path, name)) and self.has_content(name)

    def forget_missing(self) -> None:
        """Remove the files that another program has deleted from the list."""
        for name in tuple(self._state_bytes):
            self.found_state(name)
        for name in tuple(self._content_bytes):
            self.found_content(name)

    def forget_state(self, name: Hash) -> None:
        """Remove the copy that readers get from the list. On the disk it stays for them, until it is overwritten."""
        if self.is_in_memory(name):
            self.free([name])
        else:
            self._state_bytes.pop(name, None)

    def drop_state(self, name: Hash) -> None:
        """Delete the copy that readers get."""
        if self.is_in_memory(name):
            self.free([name])
        else:
            self.collect(Garbage(frozenset({name}), frozenset()))

    def free(self, names: Iterable[Hash]) -> None:
        """Take states out of memory."""
        for name in names:
            if (in_memory := self._in_memory.pop(name, None)) is not None:
                self.memory.free(in_memory[0])

    def drop_content(self, name: Hash) -> None:
        self.collect(Garbage(frozenset(), frozenset({name})))

    def drop_parts(self, keep: AbstractSet[Hash]) -> None:
        """Delete the partial files of unfinished downloads, except those of the contents in `keep`."""
        names = {name.hex() for name in keep}
        self._part_bytes = {name: num_bytes for name, num_bytes in self._part_bytes.items() if name in keep}
        self._unlink(path for path in unfinished_downloads(self._blobs) if path.name[1 : 1 + _NAME_CHARS] not in names)

    def collect(self, garbage: Garbage) -> None:
        """Delete files and remove them from the list. Raises StoreError only after trying all."""
        self.free(garbage.memory)
        tables = (self._state_bytes, self._content_bytes, self._part_bytes)
        for table, names in zip(tables, (garbage.states, garbage.contents, garbage.parts), strict=True):
            for name in names:
                table.pop(name, None)
        parts = [path for name in garbage.parts for path in part_paths(self._blobs, name)]
        self._unlink([*map(self.saved_path, garbage.states), *map(self.content_path, garbage.contents), *parts])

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
        is_named_by_pieces = any(hash_file(path, small_pieces=small) == name for small in (False, True))
        if is_named_by_pieces or blake3(max_threads=blake3.AUTO).update_mmap(path).digest() == name:
            return ""
        return "its hash is another"
    except OSError as error:
        return str(error.strerror or error)


def _hashed_files(folder: Path) -> Iterable[tuple[Hash, int]]:
    for path in folder.glob("??/*"):
        if len(path.name) == _NAME_CHARS and path.name.startswith(path.parent.name):
            try:
                yield bytes.fromhex(path.name), path.stat().st_size
            except ValueError, FileNotFoundError:  # not our file, or just deleted
                continue


def _update_index(table: dict[Hash, int], name: Hash, path: Path) -> None:
    try:
        table[name] = path.stat().st_size
    except OSError:
        table.pop(name, None)
