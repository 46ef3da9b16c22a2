"""Copy folders of large files that never change, by hard links where the disk allows it."""

import errno
import os
import shutil
from pathlib import Path

SPARE_BYTES = 2**30  # that a copy leaves free, so that the node can still run


def link_folder(source: Path, target: Path) -> None:
    """Add the files of `source` to `target`. Raises OSError."""
    for file in filter(Path.is_file, source.rglob("*")):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if copy.exists() and copy.samefile(file):
            continue
        copy.unlink(missing_ok=True)
        try:
            os.link(file, copy)
        except OSError:  # another disk, or one without links
            _copy(file, copy)


def link_new_folder(source: Path, target: Path) -> None:
    """Make `target` as a whole, unless it exists or `source` does not. Raises OSError."""
    if target.exists() or not source.is_dir():
        return
    staged = target.with_name(f".{target.name}.{os.getpid()}")
    try:
        staged.mkdir(mode=0o700, parents=True, exist_ok=True)
        link_folder(source, staged)
        staged.rename(target)
    finally:
        shutil.rmtree(staged, ignore_errors=True)


def _copy(file: Path, copy: Path) -> None:
    if shutil.disk_usage(copy.parent).free < file.stat().st_size + SPARE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(copy.parent))
    shutil.copy2(file, copy)
    with copy.open("rb") as written:
        os.fsync(written.fileno())
