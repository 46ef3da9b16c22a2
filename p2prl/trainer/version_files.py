"""Write the files of a new version: its state (the full weights), and the deltas that lead to it.

The state gets its final name before any delta to it. A failure removes every new file. A delta that is hardly smaller than
the state is dropped. There is always at least one downloadable file (`Content`): first the delta from the parent, or else
the state itself, as an anchor.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from p2prl.errors import BadRecord, DeltaError, StoreError
from p2prl.records import Content, Hash
from p2prl.step_records import DeltaBase
from p2prl.versions.chain.contents import content_of
from p2prl.versions.chain.publish_plan import ANCHOR, DELTA
from p2prl.versions.deltas import delta
from p2prl.versions.weight_files import commit, path_of, staged_path

MAX_DELTA_SHARE = 0.9  # of the state's bytes
Encode = Callable[[DeltaBase, Path], delta.DeltaInfo]  # write the delta from a base to the new version


class Folders(msgspec.Struct, frozen=True):
    states: Path
    blobs: Path  # the folder of deltas


class StoredVersion(msgspec.Struct, frozen=True):
    """`path` is the state file; `notes` say which deltas could not be made."""

    path: Path
    hash: Hash
    contents: tuple[Content, ...]
    metrics: dict[str, float]
    notes: tuple[str, ...]


def store_version(
    write: Callable[[Path], Hash],
    folders: Folders,
    bases: Sequence[DeltaBase],
    anchor: bool,
    threads: int = 1,
    write_known: Callable[[Hash, Hash, Path], delta.DeltaInfo | None] = lambda *_: None,
) -> StoredVersion:
    """Store a new version. `write` writes the state file at a path and returns its state hash.

    `write_known` writes the delta between two states where the changes are known already, else returns None.
    """
    try:
        with ExitStack() as undo:
            staged = staged_path(folders.states, "version")
            folders.states.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                name = write(staged)
                path = path_of(folders.states, name)
                _keep(staged, path, undo)
            finally:
                staged.unlink(missing_ok=True)

            def encode(base: DeltaBase, out: Path) -> delta.DeltaInfo:
                made = write_known(base.version.hash, name, out)
                return made or delta.encode(Path(base.path), path, out, threads=threads, of_child=name)

            contents, metrics, notes = _write_deltas(bases, path, folders.blobs, encode, undo)
            if anchor or not contents:
                contents.append(content_of(path, ANCHOR, None))
            undo.pop_all()
            return StoredVersion(path, name, tuple(contents), metrics, tuple(notes))
    except OSError as error:
        raise StoreError(
            f"can't store the new version in {folders.states} and {folders.blobs}: {error.strerror or error}; "
            "free some space"
        ) from error


def _keep(staged: Path, path: Path, undo: ExitStack) -> None:
    """Give a file its name; `undo` removes it unless it was there before."""
    if not path.exists():
        undo.callback(_remove, path)
    commit(staged, path)


def _remove(path: Path) -> None:
    with suppress(OSError):  # the failure that led here is the one to report
        path.unlink(missing_ok=True)


def _write_deltas(
    bases: Sequence[DeltaBase], child: Path, blobs: Path, encode: Encode, undo: ExitStack
) -> tuple[list[Content], dict[str, float], list[str]]:
    """Return the deltas, metrics of the parent's, and notes on those that could not be made."""
    began = time.perf_counter()
    metrics = {}
    notes = []
    contents = []
    hashes = set[Hash]()
    for number, base in enumerate(bases):
        if base.version.hash in hashes:
            continue  # versions with equal weights have the same delta
        hashes.add(base.version.hash)
        try:
            made, info = _write_delta(base, child, blobs, encode, undo)
        except (DeltaError, BadRecord) as error:
            notes.append(f"no delta from {base.version}: {error}")
            continue
        except StoreError:
            if Path(base.path).is_file():
                raise
            notes.append(f"no delta from {base.version}: its weights are gone")  # the cache may be deleted at any time
            continue
        if number == 0:
            share = info.num_changed / max(1, info.num_parameters)
            metrics = {"delta_bytes": float(info.num_bytes), "delta_fraction": share}
        contents += made
    return contents, metrics | {"encode_s": time.perf_counter() - began}, notes


def _write_delta(
    base: DeltaBase, child: Path, blobs: Path, encode: Encode, undo: ExitStack
) -> tuple[list[Content], delta.DeltaInfo]:
    """Return no content when the delta is hardly smaller than the state."""
    staged = staged_path(blobs, "delta")
    blobs.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        info = encode(base, staged)
        if delta.read_header(staged).parent != base.version.hash:
            raise BadRecord("its weights on this disk are corrupt, so the delta would be wrong")
        if info.num_bytes > MAX_DELTA_SHARE * child.stat().st_size:
            return [], info
        content = content_of(staged, DELTA, base.version)
        _keep(staged, path_of(blobs, content.content_hash), undo)
        return [content], info
    finally:
        staged.unlink(missing_ok=True)
