"""A partly downloaded content (a delta, or full weights): a sparse file into which only verified pieces are written.

A piece is written only when its blake3 hash is the listed one; opening a file hashes again what is in it, so a
piece that a crash left half-written is downloaded again. No file stays open, and all methods block: call them in threads.
"""

import asyncio
import os
import re
import sys
from pathlib import Path

from blake3 import blake3

from p2prl.errors import StoreError
from p2prl.records import Content, Hash
from p2prl.versions.chain.pieces import piece_bytes, piece_size_of

PART = ".part"
LIST = ".have"  # earlier releases kept a list of pieces beside each partial file
BLOCK_BYTES = 512  # the unit of st_blocks
_PART_NAME = re.compile(r"\.[0-9a-f]{64}\.(part|have|have\.new)")


def content_path(folder: Path, content_hash: Hash) -> Path:
    """Return the path of a whole content."""
    name = content_hash.hex()
    return folder / name[:2] / name


def part_paths(folder: Path, content_hash: Hash) -> tuple[Path, Path]:
    """Return the paths of the partial file, and of the list that earlier releases kept."""
    target = content_path(folder, content_hash)
    return target.with_name(f".{target.name}{PART}"), target.with_name(f".{target.name}{LIST}")


def unfinished_downloads(folder: Path) -> list[Path]:
    """Return the files of downloads that have not ended."""
    return sorted(path for path in folder.glob("??/.*") if _PART_NAME.fullmatch(path.name))


def part_bytes(folder: Path, content_hash: Hash) -> int:
    """Return how many bytes of a content were downloaded so far, which is the disk space of its sparse file."""
    try:
        stat = part_paths(folder, content_hash)[0].stat()
    except OSError:
        return 0
    return min(stat.st_size, stat.st_blocks * BLOCK_BYTES)


def commit(staged: Path, target: Path) -> None:
    """Sync a file to the disk, then give it its name, then sync the name. Raises OSError."""
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    _sync(staged)
    os.replace(staged, target)
    _sync(target.parent)


class PartialFile:
    """A partial file. Make it with `open`."""

    def __init__(self, content: Content, folder: Path) -> None:
        self.content = content
        self.piece_size = piece_size_of(content)
        self.path, _ = part_paths(folder, content.content_hash)
        self.target = content_path(folder, content.content_hash)
        self.have: set[int] = set()  # pieces that are verified and written
        self.begun = asyncio.Event()  # set by the download after a piece

    @classmethod
    def open(cls, folder: Path, content: Content) -> PartialFile:
        """Create the file, or find the pieces of the last attempt."""
        partial = cls(content, folder)
        try:
            partial.target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(os.open(partial.path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
                os.ftruncate(file.fileno(), content.content_bytes)
                partial._find_pieces(file.fileno())
        except OSError as error:
            raise partial._failure(error) from error
        return partial

    def _find_pieces(self, file: int) -> None:
        offset = 0
        while offset < self.content.content_bytes:
            try:
                index = os.lseek(file, offset, os.SEEK_DATA) // self.piece_size  # skips the holes
            except OSError:  # only a hole follows
                return
            piece = os.pread(file, self.piece_size, index * self.piece_size)
            if blake3(piece).digest() == self.content.pieces[index]:
                self.have.add(index)
            offset = (index + 1) * self.piece_size

    def put(self, index: int, data: bytes | memoryview) -> bool:
        """Write one piece; False when its hash is not the listed one."""
        if blake3(data).digest() != self.content.pieces[index]:
            return False
        if index not in self.have:
            try:
                with self.path.open("r+b", buffering=0) as file:
                    offset = index * self.piece_size
                    if os.pwrite(file.fileno(), data, offset) != len(data):
                        raise OSError("a piece could not be written whole")
                    if sys.platform == "linux":  # start to write to the disk now, so that the sync at the end is short
                        os.posix_fadvise(file.fileno(), offset, len(data), os.POSIX_FADV_DONTNEED)
            except OSError as error:
                raise self._failure(error) from error
            self.have.add(index)
        return True

    @property
    def num_bytes(self) -> int:
        """Number of bytes in the pieces that are here."""
        last = len(self.content.pieces) - 1
        missing = self.piece_size - piece_bytes(self.content, last) if last in self.have else 0
        return self.piece_size * len(self.have) - missing

    def finish(self) -> Path:
        """Give the whole file its name."""
        if len(self.have) < len(self.content.pieces):
            raise ValueError("only a whole file can be finished")
        try:
            commit(self.path, self.target)
        except OSError as error:
            raise self._failure(error) from error
        return self.target

    def _failure(self, error: OSError) -> StoreError:
        name = self.target.name[:16]
        folder = self.target.parent.parent
        why = error.strerror or error
        return StoreError(f"can't store {name} in {folder}: {why}; free some space, or give this user the folder")


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
