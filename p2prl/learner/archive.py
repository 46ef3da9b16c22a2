"""The groups of each optimiser step of this node, in an archive for research.

`p2prl data export` and `bin/bench replay` read it. Each step has one file.

Files are written atomically. When the archive exceeds its size limit, the oldest steps are deleted. A file that can't be
written or read does not stop training.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import zstandard

from p2prl.core.context import NodeContext
from p2prl.errors import StoreError
from p2prl.records import Version
from p2prl.step_records import StepInput, StepReport

SUFFIX = ".step"
MAX_STEP_BYTES = 2**32  # This bounds a step's size in memory.
_STEP = msgspec.msgpack.Decoder(tuple[Version, StepInput])


class Archive:
    """Keeps steps where the user wants that: `keep = "all"` in [learner]."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        # (path, size), oldest first; None until the folder is listed
        self._files: deque[tuple[Path, int]] | None = None
        self._num_bytes = 0

    async def keep(self, report: StepReport, step: StepInput) -> None:
        """Archive the groups of a step that became a version."""
        if self._context.config.learner.keep != "all":
            return
        try:
            as_made = msgspec.structs.replace(step, on_policy_ess=report.on_policy_ess)
            await asyncio.to_thread(self._add, report.version, as_made)
            self._context.log.clear("archive")
        except OSError as error:
            fix = "free some space, or lower storage.archive"
            self._context.log.notice("archive", f"the groups of a step could not be archived: {error.strerror}", fix)

    def _add(self, version: Version, step: StepInput) -> None:
        folder = self._context.home.archive
        if self._files is None:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            of_others = (path for path in folder.parent.glob(f"*/*{SUFFIX}") if path.parent != folder)
            oldest_first = (*sorted(of_others, key=lambda path: path.stat().st_mtime), *list_steps(folder))
            self._files = deque((path, path.stat().st_size) for path in oldest_first)
            self._num_bytes = sum(size for _, size in self._files)
        data = zstandard.compress(msgspec.msgpack.encode((version, msgspec.structs.replace(step, fresh=(), parts=()))))
        path = folder / f"{version.step:09}-{version.term}-{version.hash.hex()[:8]}{SUFFIX}"
        staged = path.with_suffix(".staged")
        staged.write_bytes(data)
        staged.replace(path)
        self._files.append((path, len(data)))
        self._num_bytes += len(data)
        while self._num_bytes > self._context.config.storage.archive:
            old, size = self._files.popleft()
            old.unlink(missing_ok=True)
            self._num_bytes -= size


def list_steps(folder: Path) -> list[Path]:
    """Return the archive's files, the oldest step first."""
    return sorted(folder.glob(f"*{SUFFIX}"))


def read_steps(folder: Path, chain: Mapping[int, Version]) -> Iterator[tuple[Version, StepInput]]:
    """Yield the archived steps in their order, without those of abandoned forks. `chain` has versions by step.

    Raises StoreError for a file that can't be read.
    """
    for _, paths in itertools.groupby(list_steps(folder), lambda path: path.name.partition("-")[0]):
        steps = [step for path in paths if (step := _read(path)) is not None]
        # Where `chain` lacks the step, the last file counts.
        yield from (step for step in steps if chain.get(step[0].step, steps[-1][0]) == step[0])


def _read(path: Path) -> tuple[Version, StepInput] | None:
    """Return a step; None if the running node has just deleted it."""
    try:
        return _STEP.decode(zstandard.decompress(path.read_bytes(), max_output_size=MAX_STEP_BYTES))
    except FileNotFoundError:
        return None
    except (OSError, zstandard.ZstdError, msgspec.MsgspecError) as error:
        raise StoreError(f"can't read {path}: {error}. Delete this file to go on without its step") from None
