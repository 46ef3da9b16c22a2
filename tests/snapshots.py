"""The daemon's part in making a version, for tests without a node: it names a snapshot, and then publishes it."""

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.records import Content, Hash
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer import protocol
from p2prl.versions.publish import write_contents
from p2prl.versions.weight_files import commit, path_of, staged_path

_NUMBERS = itertools.count()


def train_request(number: int, step: StepInput, folder: Path, **options: Any) -> protocol.Train:
    """Ask for a step whose snapshot is a new file in `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    return protocol.Train(number, step, str(folder / f"snapshot{next(_NUMBERS)}"), **options)


class Folders(NamedTuple):
    states: Path
    blobs: Path


class StoredVersion(NamedTuple):
    path: Path
    hash: Hash
    contents: tuple[Content, ...]
    metrics: dict[str, float]
    notes: tuple[str, ...]


def store_version(
    write: Callable[[Path], Hash], folders: Folders, bases: Sequence[DeltaBase], keyframe: bool
) -> StoredVersion:
    """Name the snapshot that `write` makes by its hash, and write its deltas."""
    folders.states.mkdir(mode=0o700, parents=True, exist_ok=True)
    snapshot = staged_path(folders.states, "version")
    name = write(snapshot)
    path = path_of(folders.states, name)
    commit(snapshot, path)
    return StoredVersion(path, name, *write_contents(path, name, folders.blobs, bases, keyframe))
