"""A second copy of the manifests in an append-only file, so that a node alone keeps its chain if its database is corrupt.

In: rows of manifests. Out: the same rows, up to the first damaged one.

Invariants: a row counts only if its checksum matches, and reading never raises, whatever the file holds. The next write
overwrites a half-written row, so that later rows can be read. Manifests are signed, and are verified when they are used.
"""

import os
import shutil
import struct
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2prl.errors import StoreError

MAX_ROW_BYTES = 2 * 2**20
_HEADER = struct.Struct("<II")  # length, crc32


class Row(msgspec.Struct, frozen=True, array_like=True):
    """A row of the table `manifests`."""

    id: bytes
    sealed: bytes
    term: int
    step: int
    parent: bytes


class Journal:
    def __init__(self, path: Path, is_only_copy: bool = False) -> None:
        self._path, self._is_only_copy = path, is_only_copy
        self._end: int | None = None  # end of the last whole row; unknown before the first append

    @property
    def num_bytes(self) -> int:
        """The size of the file; 0 before the first append."""
        return self._end or 0

    def append(self, row: Row) -> None:
        frame = _frame(row)
        with self._failures(), self._path.open("r+b" if self._path.exists() else "x+b") as file:
            if self._end is None or self._end > os.fstat(file.fileno()).st_size:  # or the user deleted the file
                self._end = max((end for _, end in _read(file)), default=0)
                if self._is_only_copy and self._end < os.fstat(file.fileno()).st_size:
                    self._keep_damaged(file, self._end)
            file.seek(self._end)
            file.write(frame)
            file.truncate()
        self._end += len(frame)

    def _keep_damaged(self, file: BinaryIO, offset: int) -> None:
        """Copy the unreadable end of the file aside, since whole rows may follow a damaged one."""
        file.seek(offset)
        with self._path.with_suffix(".damaged").open("ab") as aside:
            shutil.copyfileobj(file, aside)

    def sync(self) -> None:
        """Wait until the appended rows are on the disk."""
        if self._end and self._path.exists():
            with self._failures(), self._path.open("r+b") as file:
                os.fsync(file.fileno())

    def write(self, rows: Iterable[Row]) -> None:
        """Write the file anew."""
        with self._failures(), self._path.open("wb") as file:
            self._end = sum(file.write(_frame(row)) for row in rows)
        self.sync()

    def replace(self, old: "Journal", since: int) -> None:
        """Take the place of `old`, with the rows that were appended to `old` after the offset `since`."""
        with self._failures():
            with old._path.open("rb") as file:
                file.seek(since)
                for row, _ in _read(file):
                    self.append(row)
            self._path = self._path.replace(old._path)

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StoreError(f"can't write {self._path}: {error}; free some disk space") from error

    def rows(self) -> Iterator[Row]:
        """Yield the rows, oldest first; none when there is no file."""
        try:
            with self._path.open("rb") as file:
                for row, _ in _read(file):
                    yield row
        except OSError:
            return


def _frame(row: Row) -> bytes:
    data = msgspec.msgpack.encode(row)
    return _HEADER.pack(len(data), zlib.crc32(data)) + data


def _read(file: BinaryIO) -> Iterator[tuple[Row, int]]:
    """Yield the whole rows, each with the offset of its end."""
    while len(header := file.read(_HEADER.size)) == _HEADER.size:
        length, checksum = _HEADER.unpack(header)
        data = file.read(min(length, MAX_ROW_BYTES))
        if len(data) != length or zlib.crc32(data) != checksum:
            return
        try:
            row = msgspec.msgpack.decode(data, type=Row)
        except msgspec.DecodeError:
            return
        yield row, file.tell()
