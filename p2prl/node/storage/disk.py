"""Check the free disk space. A node pauses while there is too little for its next versions.

Invariant: a node needs more space to start or to resume than the limit at which it pauses, so that it does not flap
at the limit (hysteresis, by the factor RESUME_FACTOR).
"""

import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec

from p2prl.errors import PreflightFailed
from p2prl.planning.resources import min_free_bytes
from p2prl.runtime.paths import Home

RESUME_FACTOR = 1.25


class DiskSpace(msgspec.Struct, frozen=True):
    """Free space, and the `floor_bytes` of it that must stay free."""

    free_bytes: int
    floor_bytes: int
    full: bool

    @property
    def message(self) -> str:
        needed_bytes = int(RESUME_FACTOR * self.floor_bytes)
        return f"the disk is full: {_mb(self.free_bytes)} are free, this node needs {_mb(needed_bytes)}"


def assess(free_bytes: int, version_bytes: int, was_full: bool = False) -> DiskSpace:
    floor = min_free_bytes(version_bytes)
    return DiskSpace(free_bytes, floor, free_bytes < (RESUME_FACTOR * floor if was_full else floor))


def free_bytes(home: Home) -> int:
    """Return the free space on the fullest disk that holds the node's folders."""
    return min(shutil.disk_usage(_existing(folder)).free for folder in (home.state, home.weights, home.cache))


def check_room(home: Home, version_bytes: int = 0) -> None:
    """Raise PreflightFailed when there is too little space to start."""
    room = assess(free_bytes(home), version_bytes, was_full=True)
    if room.full:
        raise PreflightFailed(
            f"{room.message} to start. "
            f"Free some space at {home.state} and {home.cache}, or choose another disk with --home"
        )


def require_disk_space(needs: Sequence[tuple[Path, int]], what: str = "this model and its versions") -> None:
    """Raise PreflightFailed unless each disk has room for all that is going to be written: folders, and bytes."""
    disks: dict[int, tuple[Path, int]] = {}
    for folder, num_bytes in needs:
        existing = _existing(folder)
        device = existing.stat().st_dev
        disks[device] = (existing, num_bytes + disks.get(device, (existing, 0))[1])
    for existing, num_bytes in disks.values():
        free = shutil.disk_usage(existing).free
        if num_bytes > free:
            raise PreflightFailed(
                f"the disk is too small for {what}: {_mb(num_bytes)} are needed at {existing}, and "
                f"{_mb(free)} are free. Free some space, or choose another disk with --home (for downloads: HF_HOME)"
            )


def space_for_versions(folder: Path, version_bytes: int) -> tuple[Path, int]:
    """Return the space for the versions of a running node, as `require_disk_space` takes it."""
    return folder, int(RESUME_FACTOR * min_free_bytes(version_bytes))


def _existing(folder: Path) -> Path:
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    return folder


def _mb(num_bytes: int) -> str:
    return f"{num_bytes / 1e6:.0f} MB"
