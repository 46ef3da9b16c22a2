"""Write the downloadable files (contents) of a new version: the deltas that lead to its state. Blocking; no torch.

A delta is on the disk before its content is returned, and a failure removes every new file. A delta that is hardly smaller
than the state is dropped. There is always at least one content: first the delta from the parent, or else the state itself,
as a keyframe.
"""

import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import get_ident
from typing import NamedTuple

from p2prl.errors import BadRecord, DeltaError, StoreError
from p2prl.records import Content, Hash
from p2prl.step_records import DeltaBase
from p2prl.versions.chain.contents import content_of
from p2prl.versions.chain.publish_plan import DELTA, KEYFRAME
from p2prl.versions.deltas import delta
from p2prl.versions.weight_files import commit, path_of, staged_path

MAX_DELTA_SHARE = 0.9  # of the state's bytes


class Written(NamedTuple):
    """`metrics` describe the delta from the parent, and `notes` say which deltas could not be made."""

    contents: tuple[Content, ...]
    metrics: dict[str, float]
    notes: tuple[str, ...]


def write_contents(
    state: Path,
    name: Hash,
    blobs: Path,
    bases: Sequence[DeltaBase],
    keyframe: bool,
    threads: int = 1,
    small_pieces: bool = False,
) -> Written:
    """Write a delta from each of `bases` to the state with the hash `name`, into the folder `blobs`. Raises StoreError."""
    began = time.perf_counter()
    metrics = {}
    notes = []
    contents = []
    distinct: dict[Hash, DeltaBase] = {}  # versions with equal weights have the same delta
    for base in bases:
        distinct.setdefault(base.version.hash, base)
    try:
        with ExitStack() as undo:
            for number, base in enumerate(distinct.values()):
                try:
                    content, info = _write_delta(base, state, name, blobs, threads, small_pieces, undo)
                except (DeltaError, BadRecord) as error:
                    notes.append(f"no delta from {base.version}: {error}")
                    continue
                except StoreError:
                    if Path(base.path).is_file():
                        raise
                    # The cache may be deleted at any time.
                    notes.append(f"no delta from {base.version}: its weights are gone")
                    continue
                if number == 0:
                    share = info.num_changed / max(1, info.num_parameters)
                    metrics = {"delta_bytes": float(info.num_bytes), "delta_fraction": share}
                if content is not None:
                    contents.append(content)
            metrics["encode_s"] = time.perf_counter() - began
            if keyframe or not contents:
                contents.append(content_of(state, KEYFRAME, None))
            undo.pop_all()
    except OSError as error:
        raise StoreError(
            f"can't store the new version in {blobs}: {error.strerror or error}; free some space"
        ) from error
    return Written(tuple(contents), metrics, tuple(notes))


def _keep_file(staged: Path, path: Path, undo: ExitStack) -> None:
    """Give a file its name; `undo` removes it unless it was there before."""
    if not path.exists():
        undo.callback(_remove, path)
    commit(staged, path)


def _remove(path: Path) -> None:
    with suppress(OSError):  # the failure that led here is the one to report
        path.unlink(missing_ok=True)


def _write_delta(
    base: DeltaBase, state: Path, name: Hash, blobs: Path, threads: int, small_pieces: bool, undo: ExitStack
) -> tuple[Content | None, delta.DeltaInfo]:
    """Return no content when the delta is hardly smaller than the state."""
    staged = staged_path(blobs, f"delta{get_ident()}")  # the thread of a cancelled publication may still be writing
    blobs.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        info = delta.encode(Path(base.path), state, staged, threads=threads, of_child=name)
        if delta.read_header(staged).parent != base.version.hash:
            raise BadRecord("its weights on this machine are corrupt, so the delta would be wrong")
        if info.num_bytes > MAX_DELTA_SHARE * state.stat().st_size:
            return None, info
        content = content_of(staged, DELTA, base.version, small_pieces=small_pieces)
        _keep_file(staged, path_of(blobs, content.content_hash), undo)
        return content, info
    finally:
        staged.unlink(missing_ok=True)
