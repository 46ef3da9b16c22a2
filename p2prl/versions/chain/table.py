"""Manifests and the head on disk: a table in the node's database, and a journal that survives the loss of the database.

Manifests link to their parents in a chain.

A manifest is in the journal before it is in the table, so a node alone keeps its chain if its database is
corrupt. A manifest that a full disk refused is written before any later one and before the head: the chain has no holes.
"""

import asyncio
import os
import re
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2prl.errors import StoreError
from p2prl.runtime import codec
from p2prl.runtime.database import MEMORY, Database, swarm_key

MAX_ROW_BYTES = 2 * 2**20
_HEADER = struct.Struct("<II")  # length, crc32
_ROW_START = b"\x95\xc4"  # In msgpack, a `Row` is an array of five that begins with short bytes.
SEARCH_BYTES = 2**16  # read at once in the search for the row after a damaged one


class Row(msgspec.Struct, frozen=True, array_like=True):
    """A row of the table `manifests`."""

    id: bytes
    signed: bytes
    term: int
    step: int
    parent: bytes


class Journal:
    """An append-only file of manifests: a second copy of the database's, or the only one of those that prove credit.

    Invariants: a row counts only if its checksum matches, and reading never raises, whatever the file holds. Damage costs
    only the rows that it touches. Nothing is overwritten but a last row that was never written whole.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._end: int | None = None  # where the next row goes; unknown before the first append

    @property
    def num_bytes(self) -> int:
        """The size of the file; 0 before the first append."""
        return self._end or 0

    def append(self, row: Row) -> None:
        frame = _frame(row)
        with self._failures(), self._path.open("r+b" if self._path.exists() else "x+b") as file:
            if self._end is None or self._end > os.fstat(file.fileno()).st_size:  # or the user deleted the file
                self._end, _ = _survey(file)
            file.truncate(self._end)
            file.seek(self._end)
            file.write(frame)
        self._end += len(frame)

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

    def replace(self, old: Journal, since: int) -> None:
        """Take the place of `old`, with the rows that were appended to `old` after the offset `since`."""
        with self._failures():
            with old._path.open("rb") as file:
                file.seek(since)
                for row, _ in _read(file):
                    if row is not None:
                        self.append(row)
            self._path = self._path.replace(old._path)

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StoreError(f"can't write {self._path}: {error}; free some disk space") from error

    def rows(self, *, stops_at_damage: bool = False) -> Iterator[Row]:
        """Yield the whole rows, oldest first. A stranger's file must stop at damage, since it can make the search slow."""
        with suppress(OSError), self._path.open("rb") as file:
            for row, _ in _read(file):
                if row is not None:
                    yield row
                elif stops_at_damage:
                    return

    def num_damaged(self) -> int:
        """Return the number of places at which rows can't be read. A disk that fails to read counts as one."""
        try:
            with self._path.open("rb") as file:
                _, num_damaged = _survey(file)
        except FileNotFoundError:
            return 0
        except OSError:
            return 1
        return num_damaged


def _frame(row: Row) -> bytes:
    data = msgspec.msgpack.encode(row)
    return _HEADER.pack(len(data), zlib.crc32(data)) + data


def _read(file: BinaryIO) -> Iterator[tuple[Row | None, int]]:
    """Yield each whole row from the file's position on, and None for each stretch without one, with their offsets."""
    offset = file.tell()
    size = os.fstat(file.fileno()).st_size
    while offset < size:
        row = _row_at(file, offset)
        end = file.tell()
        yield row, offset
        offset = end if row is not None else next((at for at in _starts(file, offset + 1) if _row_at(file, at)), size)


def _row_at(file: BinaryIO, offset: int) -> Row | None:
    file.seek(offset)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return None
    length, checksum = _HEADER.unpack(header)
    if length > MAX_ROW_BYTES:
        return None
    data = file.read(length)
    if len(data) != length or zlib.crc32(data) != checksum:
        return None
    try:
        return msgspec.msgpack.decode(data, type=Row)
    except msgspec.DecodeError:
        return None


def _starts(file: BinaryIO, first: int) -> Iterator[int]:
    """Yield the offsets from `first` on at which a row may begin."""
    for offset in range(first, os.fstat(file.fileno()).st_size, SEARCH_BYTES):
        file.seek(offset + _HEADER.size)
        block = file.read(SEARCH_BYTES + len(_ROW_START) - 1)
        yield from (offset + match.start() for match in re.finditer(_ROW_START, block))


def _survey(file: BinaryIO) -> tuple[int, int]:
    """Return the offset for the next row, and the number of damaged stretches."""
    num_damaged = 0
    unreadable_from = None
    for row, offset in _read(file):
        num_damaged += row is None
        unreadable_from = offset if row is None else None
    if unreadable_from is not None and _is_unfinished(file, unreadable_from):
        return unreadable_from, num_damaged - 1
    return os.fstat(file.fileno()).st_size, num_damaged


def _is_unfinished(file: BinaryIO, offset: int) -> bool:
    """Whether the file ends within the row at `offset`, as after a crash or on a full disk."""
    file.seek(offset)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return True
    length, checksum = _HEADER.unpack(header)
    data = file.read(MAX_ROW_BYTES)
    is_length_damaged = zlib.crc32(data) == checksum
    return len(data) < length <= MAX_ROW_BYTES and _ROW_START.startswith(data[:2]) and not is_length_damaged


# Key, in the key-value table `marks`, of the step that is preferred while newer versions are suspect.
GOOD_STEP = "good_step"
MISSED_STEP = "missed_step"  # This is the key of the step that the leader reached while this node did not keep up.
# Older releases had one head for all recipes. It is used when the swarm has none of its own.
HEAD = "SELECT value FROM marks WHERE name IN (?, 'head') ORDER BY name = 'head' LIMIT 1"
SLACK_BYTES = 6 * 2**20  # by which the journal grows before it is written anew
INSERT = "INSERT OR IGNORE INTO manifests VALUES (?, ?, ?, ?, ?)"


class ManifestTable:
    def __init__(self, database: Database, swarm: bytes) -> None:
        self._database = database
        self._swarm = swarm
        self._journal = None
        self._compacted_bytes = 0
        self._unsaved: dict[bytes, Row] = {}
        if database.path != MEMORY:
            self._journal = Journal(database.path.with_name(f"{database.path.stem}.manifests"))
            if database.notice:  # the database was damaged, and has been replaced by an empty one
                # Versions beyond a damaged record would lack their parents.
                rows = [msgspec.structs.astuple(row) for row in self._journal.rows(stops_at_damage=True)]
                database.run_each(INSERT, rows)
                database.notice += f" {len(rows)} versions were restored from the journal."
                if self._journal.num_damaged():
                    database.notice += " The journal is damaged too, so later versions are lost unless a peer has them."

    def save(self, manifest_id: bytes, signed: bytes, term: int, step: int, after: bytes = b"") -> None:
        """Save a manifest. `after` is its nearest stored ancestor, if that is not its parent."""
        if self.get(manifest_id) is None:
            self._unsaved[manifest_id] = Row(manifest_id, signed, term, step, after)
        self._flush()

    def _flush(self) -> None:
        for row in list(self._unsaved.values()):
            if self._journal is not None:
                self._journal.append(row)
            self._database.run(INSERT, msgspec.structs.astuple(row))
            del self._unsaved[row.id]

    def get(self, manifest_id: bytes) -> bytes | None:
        """Return the signed manifest."""
        rows = self._database.run("SELECT sealed FROM manifests WHERE id = ?", (manifest_id,))
        return rows[0][0] if rows else None

    def all(self) -> list[tuple[bytes, bytes]]:
        """Return (id, signed) of all recipes' manifests, parents before children."""
        return [
            (row[0], row[1]) for row in self._database.run("SELECT id, sealed FROM manifests ORDER BY step, term, id")
        ]

    def after(self) -> dict[bytes, bytes]:
        """Return `after` by id, of the manifests that were saved with it."""
        return dict(self._database.run("SELECT id, parent FROM manifests WHERE parent != x''"))

    def forget(self, manifest_ids: Iterable[bytes], after: Mapping[bytes, bytes] = {}) -> None:
        """Delete manifests. `after` has the next older manifest for each one that loses its parent."""
        deleted = set(manifest_ids)
        self._unsaved = {name: row for name, row in self._unsaved.items() if name not in deleted}
        if after:
            self._flush()
        with self._database.transaction():
            self._database.run_each("DELETE FROM manifests WHERE id = ?", [(manifest_id,) for manifest_id in deleted])
            self._database.run_each("UPDATE manifests SET parent = ?2 WHERE id = ?1", list(after.items()))

    def clear(self) -> None:
        """Delete this swarm's manifests, and what the database says about them."""
        self.save_head(codec.ZERO_HASH)
        kept = [swarm_key(name, self._swarm) for name in ("head", "voted_term")]  # a node never votes twice in a term
        self._database.run(
            "DELETE FROM marks WHERE name LIKE ? AND name NOT IN (?, ?)", (swarm_key("%", self._swarm), *kept)
        )
        # A signed manifest is msgpack [kind, swarm, ...]. The array header, "Manifest" and a length prefix take 12 bytes.
        self._database.run("DELETE FROM manifests WHERE substr(sealed, 13, 32) = ?", (self._swarm,))

    async def compact(self) -> None:
        """Rewrite a grown journal without the deleted manifests. Saving may continue meanwhile. Raises StoreError."""
        old = self._journal
        if old is not None and (since := old.num_bytes) > self._compacted_bytes + SLACK_BYTES:
            new = Journal(staged := self._database.path.with_suffix(".manifests.part"))
            try:
                await asyncio.to_thread(new.write, self._rows())
                new.replace(old, since)
            finally:
                staged.unlink(missing_ok=True)
            self._journal = new
            self._compacted_bytes = new.num_bytes

    def _rows(self) -> Iterator[Row]:
        """Yield all rows. Each is read by itself, so that the event loop never waits long for the database."""
        for manifest_id in self._database.run("SELECT id FROM manifests"):
            yield from (Row(*row) for row in self._database.run("SELECT * FROM manifests WHERE id = ?", manifest_id))

    def save_head(self, manifest_id: bytes) -> None:
        self._flush()
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", (swarm_key("head", self._swarm), manifest_id))

    def head(self, swarm: bytes = b"") -> bytes:
        """Return the id that `save_head` saved last, or b"". `swarm` names another recipe."""
        rows = self._database.run(HEAD, (swarm_key("head", swarm or self._swarm),))
        return bytes(rows[0][0]) if rows else b""

    def missed_step(self) -> int:
        rows = self._database.run("SELECT value FROM marks WHERE name = ?", (swarm_key(MISSED_STEP, self._swarm),))
        return rows[0][0] if rows else 0

    def save_missed_step(self, step: int) -> None:
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", (swarm_key(MISSED_STEP, self._swarm), step))

    def sync(self) -> None:
        """Wait until the saved manifests would survive a power cut. Blocks: call it in a thread."""
        self._database.sync()

    def checkpoints(self) -> dict[str, bytes]:
        """Return the checkpoints (learners' signed statements of which chain is theirs), by signer."""
        rows = self._database.run("SELECT value FROM marks WHERE name = ?", (swarm_key("signed_chain", self._swarm),))
        return msgspec.msgpack.decode(rows[0][0], type=dict[str, bytes]) if rows else {}

    def save_checkpoints(self, signed: Mapping[str, bytes]) -> None:
        row = swarm_key("signed_chain", self._swarm), msgspec.msgpack.encode(signed)
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", row)
