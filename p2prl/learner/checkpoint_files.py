"""The files of a checkpoint, for the learner that writes them and the daemon that copies them. No torch."""

from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.records import Name, Version

RULE = 1
KEEP = 2


class Manifest(msgspec.Struct, frozen=True):
    rule: int
    version: Version
    data: Name  # of the file
    data_hash: Name
    saved_at: float


def paths_of(folder: Path, version: Version) -> tuple[Path, Path]:
    """Return the files of a version's checkpoint: its data and its manifest."""
    stem = f"{version.step:010d}-{version.hash.hex()[:16]}"
    return folder / f"{stem}.safetensors", folder / f"{stem}.json"


def has_after(folder: Path, version: Version) -> bool:
    """Whether the folder has a checkpoint of a later step."""
    return any(path.name >= f"{version.step + 1:010d}" for path in folder.glob("*.json"))


def prune(folder: Path, keep: int = KEEP) -> None:
    """Delete manifests first: data without a manifest is never loaded."""
    manifests = sorted(folder.glob("*.json"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for path in manifests[keep:]:
        path.unlink(missing_ok=True)
    kept = {path.stem for path in manifests[:keep]}
    for path in folder.glob("*.safetensors"):
        if path.stem not in kept and ".corrupt-" not in path.name:
            path.unlink(missing_ok=True)


def hash_of(path: Path) -> str:
    return blake3(max_threads=blake3.AUTO).update_mmap(path).hexdigest()
