"""Manifests and the head on disk: a table in the node's database, and a journal that survives the loss of the database.

In: sealed manifests. Out: the same by id.

Invariants: a manifest is in the journal before it is in the table, so a node alone keeps its chain if its database is
corrupt. A manifest that a full disk refused is written before any later one and before the head: the chain has no holes.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from p2prl.database import MEMORY, Database, mark
from p2prl.versions.journal import Journal, Row

# Older releases had one head for all recipes. It counts when the swarm has none of its own.
GOOD_STEP = "good_step"  # mark of the version that is preferred while newer ones are doubtful
HEAD = "SELECT value FROM marks WHERE name IN (?, 'head') ORDER BY name = 'head' LIMIT 1"
SLACK_BYTES = 6 * 2**20  # by which the journal grows before it is written anew
INSERT = "INSERT OR IGNORE INTO manifests VALUES (?, ?, ?, ?, ?)"


class ManifestTable:
    def __init__(self, database: Database, swarm: bytes) -> None:
        self._database, self._swarm, self._journal = database, swarm, None
        self._compacted_bytes = 0
        self._unsaved: dict[bytes, Row] = {}
        if database.path != MEMORY:
            self._journal = Journal(database.path.with_name(f"{database.path.stem}.manifests"))
            if database.notice:
                rows = [msgspec.structs.astuple(row) for row in self._journal.rows()]
                database.run_each(INSERT, rows)
                database.notice += f" {len(rows)} versions were restored from the journal."

    def save(self, manifest_id: bytes, sealed: bytes, term: int, step: int, after: bytes = b"") -> None:
        """Save a manifest. `after` is the next older one that is here, unless that is its parent."""
        if self.get(manifest_id) is None:
            self._unsaved[manifest_id] = Row(manifest_id, sealed, term, step, after)
        self._flush()

    def _flush(self) -> None:
        for row in list(self._unsaved.values()):
            if self._journal is not None:
                self._journal.append(row)
            self._database.run(INSERT, msgspec.structs.astuple(row))
            del self._unsaved[row.id]

    def get(self, manifest_id: bytes) -> bytes | None:
        """Return the sealed manifest."""
        rows = self._database.run("SELECT sealed FROM manifests WHERE id = ?", (manifest_id,))
        return rows[0][0] if rows else None

    def all(self) -> list[tuple[bytes, bytes]]:
        """Return (id, sealed) of all recipes' manifests, parents before children."""
        return [
            (row[0], row[1]) for row in self._database.run("SELECT id, sealed FROM manifests ORDER BY step, term, id")
        ]

    def after(self) -> dict[bytes, bytes]:
        """Return `after` by id, of the manifests that were saved with it."""
        return dict(self._database.run("SELECT id, parent FROM manifests WHERE parent != x''"))

    def forget(self, manifest_ids: Iterable[bytes], after: Mapping[bytes, bytes] = {}) -> None:
        """Delete manifests. `after` has the next older manifest for each one that loses its parent."""
        gone = set(manifest_ids)
        self._unsaved = {name: row for name, row in self._unsaved.items() if name not in gone}
        if after:
            self._flush()
        with self._database.transaction():
            self._database.run_each("DELETE FROM manifests WHERE id = ?", [(each,) for each in gone])
            self._database.run_each("UPDATE manifests SET parent = ?2 WHERE id = ?1", list(after.items()))

    async def compact(self) -> None:
        """Rid a grown journal of the deleted manifests. Others may be saved meanwhile. Raises StoreError."""
        old = self._journal
        if old is not None and (since := old.num_bytes) > self._compacted_bytes + SLACK_BYTES:
            new = Journal(staged := self._database.path.with_suffix(".manifests.part"))
            try:
                await asyncio.to_thread(new.write, self._rows())
                new.replace(old, since)
            finally:
                staged.unlink(missing_ok=True)
            self._journal, self._compacted_bytes = new, new.num_bytes

    def _rows(self) -> Iterator[Row]:
        """Yield all rows. Each is read by itself, so that the event loop never waits long for the database."""
        for manifest_id in self._database.run("SELECT id FROM manifests"):
            yield from (Row(*row) for row in self._database.run("SELECT * FROM manifests WHERE id = ?", manifest_id))

    def save_head(self, manifest_id: bytes) -> None:
        self._flush()
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", (mark("head", self._swarm), manifest_id))

    def checkpoints(self) -> dict[str, bytes]:
        """Return the sealed checkpoints of the chain, by signer."""
        rows = self._database.run("SELECT value FROM marks WHERE name = ?", (mark("signed_chain", self._swarm),))
        return msgspec.msgpack.decode(rows[0][0], type=dict[str, bytes]) if rows else {}

    def save_checkpoints(self, signed: Mapping[str, bytes]) -> None:
        row = mark("signed_chain", self._swarm), msgspec.msgpack.encode(signed)
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", row)
