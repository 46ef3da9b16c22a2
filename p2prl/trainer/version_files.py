"""Store a version on the disk with its deltas, for a trainer that is driven without a node.

A node publishes from a snapshot instead, while the trainer goes on (`learner/publisher.py`). The state gets its final name
before any delta to it, and a failure removes every new file.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from p2prl.errors import StoreError
from p2prl.records import Content, Hash
from p2prl.step_records import DeltaBase
from p2prl.versions.publish import keep_file, write_contents
from p2prl.versions.weight_files import path_of, staged_path


class Folders(msgspec.Struct, frozen=True):
    states: Path
    blobs: Path  # the folder of deltas


class StoredVersion(msgspec.Struct, frozen=True):
    """`path` is the state file; `notes` say which deltas could not be made."""

    path: Path
    hash: Hash
    contents: tuple[Content, ...] = ()
    metrics: dict[str, float] = {}
    notes: tuple[str, ...] = ()


def store_version(
    write: Callable[[Path], Hash], folders: Folders, bases: Sequence[DeltaBase], anchor: bool, threads: int = 1
) -> StoredVersion:
    """Store a new version. `write` writes the state file at a path and returns its state hash."""
    try:
        with ExitStack() as undo:
            staged = staged_path(folders.states, "version")
            folders.states.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                name = write(staged)
                path = path_of(folders.states, name)
                keep_file(staged, path, undo)
            finally:
                staged.unlink(missing_ok=True)
            written = write_contents(path, name, folders.blobs, bases, anchor, threads)
            undo.pop_all()
            return StoredVersion(path, name, *written)
    except OSError as error:
        raise StoreError(
            f"can't store the new version in {folders.states}: {error.strerror or error}; free some space"
        ) from error
