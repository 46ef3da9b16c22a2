"""Opens and migrates the node's SQLite database, and recovers from corruption.

A corrupt file is renamed, never deleted. The new database gets the rows that are still readable and are verified on use:
manifests by their signatures, addresses by dialling them, curves by their checksums. A file that failed while in use is
checked at the next start.

A file from a newer release is left untouched, and one from an older release is backed up before migration. Statements
outside `transaction` autocommit.
"""

import contextlib
import os
import sqlite3
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2prl.errors import StoreError

MEMORY = Path(":memory:")
QUICK_CHECK_BYTES = 64 * 2**20  # a larger file isn't routinely checked, since that would delay startup
MAX_FREED_PAGES = 4096  # at once, since other statements wait meanwhile
MAX_WAL_BYTES = 4 * 2**20  # to which the write-ahead log is cut back after a large transaction

BROKEN = ("malformed", "not a database", "disk I/O error")  # SQLite's messages for a corrupt file
SALVAGED = ("manifests", "addresses", "curves")  # tables

# Tables: `groups` has rollout groups (`maker`: the worker; `teaches`: has nonzero advantages), `manifests` the records of
# model versions, `marks` key-value pairs, and `standings` peers' reputations. `sealed` is a record's signed bytes.
MIGRATIONS: tuple[str, ...] = (
    """
    CREATE TABLE groups (
        id BLOB NOT NULL UNIQUE, maker TEXT NOT NULL, counter INTEGER NOT NULL, term INTEGER NOT NULL,
        step INTEGER NOT NULL, hash BLOB NOT NULL, own INTEGER NOT NULL, state TEXT NOT NULL, reason TEXT NOT NULL,
        reward_mean REAL NOT NULL, num_answers INTEGER NOT NULL, made_at REAL NOT NULL, updated_at REAL NOT NULL,
        content_bytes INTEGER NOT NULL, trained INTEGER NOT NULL, body BLOB NOT NULL
    );
    CREATE INDEX groups_maker ON groups (maker, counter);
    CREATE INDEX groups_state ON groups (trained, state, own);
    CREATE TABLE trained (number INTEGER PRIMARY KEY AUTOINCREMENT, id BLOB NOT NULL UNIQUE);
    CREATE TABLE manifests (id BLOB NOT NULL UNIQUE, sealed BLOB NOT NULL, term INTEGER, step INTEGER, parent BLOB);
    CREATE INDEX manifests_step ON manifests (step);
    CREATE TABLE marks (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
    CREATE TABLE counters (name TEXT PRIMARY KEY, reserved INTEGER NOT NULL) WITHOUT ROWID;
    CREATE TABLE addresses (number INTEGER PRIMARY KEY AUTOINCREMENT, address TEXT NOT NULL UNIQUE);
    CREATE TABLE standings (peer TEXT PRIMARY KEY, good REAL, bad REAL, at REAL) WITHOUT ROWID;
    """,
    # A signed group is msgpack [kind, swarm, ...]. The array header, "Group" and a length prefix take 9 bytes.
    """
    ALTER TABLE groups ADD COLUMN swarm BLOB NOT NULL DEFAULT x'';
    UPDATE groups SET swarm = substr(body, 10, 32);
    """,
    # Older addresses may be of any swarm.
    """
    ALTER TABLE addresses RENAME TO old_addresses;
    CREATE TABLE addresses (
        number INTEGER PRIMARY KEY AUTOINCREMENT, address TEXT NOT NULL, swarm BLOB NOT NULL DEFAULT x'',
        UNIQUE (address, swarm)
    );
    INSERT INTO addresses (number, address) SELECT number, address FROM old_addresses;
    DROP TABLE old_addresses;
    """,
    """
    CREATE INDEX groups_read ON groups (trained, step, reward_mean, maker, id); -- has all that `GroupTable.sample` sorts by
    """,
    """
    ALTER TABLE groups ADD COLUMN teaches INTEGER NOT NULL DEFAULT 1;
    UPDATE groups SET teaches = 0 WHERE trained = 0 AND reward_mean IN (0, 1);
    """,
    """
    CREATE TABLE rewards (id BLOB PRIMARY KEY, sealed BLOB NOT NULL); -- of groups, in swarms with reward code
    """,
    """
    ALTER TABLE groups ADD COLUMN reward_variance REAL NOT NULL DEFAULT 0;
    """,
    # See `evaluation/curves/curve_table.py`.
    """
    CREATE TABLE curves (
        number INTEGER PRIMARY KEY AUTOINCREMENT, swarm BLOB NOT NULL, step INTEGER NOT NULL, source INTEGER NOT NULL,
        score_source INTEGER NOT NULL, rank REAL, published_at REAL, groups_before INTEGER, groups_after INTEGER,
        own_groups INTEGER, own_completions INTEGER, record BLOB NOT NULL, UNIQUE (swarm, step)
    );
    CREATE INDEX curves_scored ON curves (swarm, score_source, step) WHERE score_source > 0;
    CREATE INDEX curves_ranked ON curves (swarm, score_source, rank, step) WHERE rank IS NOT NULL;
    CREATE INDEX curves_credit
        ON curves (swarm, step, source, published_at, groups_before, groups_after, own_groups, own_completions);
    """,
)


def swarm_key(name: str, swarm: bytes) -> str:
    """Return the key of a per-swarm value in the key-value table `marks`."""
    return f"{name} {swarm.hex()}" if swarm else name


class Database:
    """A connection that any thread may use, one at a time.

    `notice` says what was wrong with the file, "" when nothing was. `opened_at` is in unix seconds, 0 in memory.
    """

    def __init__(self, path: Path, notice: str = "", opened_at: float = 0.0) -> None:
        self.path = path
        self.notice = notice
        self.opened_at = opened_at
        self._lock = threading.RLock()
        self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=5.0)
        try:
            self._prepare()
        except BaseException:  # re-raised; the file must not stay open
            self._connection.close()
            raise

    def _prepare(self) -> None:
        """Raises sqlite3.DatabaseError for a file that is no database of ours."""
        run = self._connection.execute
        run("PRAGMA auto_vacuum = INCREMENTAL")  # before the first table, else it has no effect
        run("PRAGMA journal_mode = WAL")
        run(f"PRAGMA journal_size_limit = {MAX_WAL_BYTES}")
        run("PRAGMA synchronous = NORMAL")
        (version,) = run("PRAGMA user_version").fetchone()
        if version > len(MIGRATIONS):
            raise StoreError(
                f"the store {self.path} was written by a newer p2prl (schema {version}, this one knows "
                f"{len(MIGRATIONS)}); update p2prl, or use another --home. Keep the file: without it, a node deletes "
                "the weights that it has trained"
            )
        suspect = suspect_marker(self.path)
        if self.path != MEMORY and (suspect.exists() or self.path.stat().st_size <= QUICK_CHECK_BYTES):
            (verdict,) = run("PRAGMA quick_check(1)").fetchone()
            if verdict != "ok":
                raise sqlite3.DatabaseError(verdict)
            suspect.unlink(missing_ok=True)
        if 0 < version < len(MIGRATIONS):
            self._keep_copy(self.path.with_name(f"{self.path.name}.before-{version + 1}"))
        self._migrate(version)

    def _migrate(self, version: int) -> None:
        for number, script in enumerate(MIGRATIONS[version:], version + 1):
            self._connection.executescript(f"BEGIN IMMEDIATE; {script}; PRAGMA user_version = {number}; COMMIT;")

    def _keep_copy(self, copy: Path) -> None:
        """Copy the file as it is, so that its owner can go back to the release that wrote it."""
        staged = copy.with_name(f"{copy.name}.part")
        try:
            with contextlib.closing(sqlite3.connect(staged)) as target:
                self._connection.backup(target)
            staged.replace(copy)
        finally:
            staged.unlink(missing_ok=True)

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    def checkpoint(self) -> None:
        """Checkpoint the write-ahead log, so that no commit stalls to do it. Call this from a background thread.

        Other statements can run meanwhile. Errors are ignored: SQLite retries later, and the next statement reports a full
        disk.
        """
        if self.path != MEMORY:
            with contextlib.suppress(sqlite3.Error):
                with contextlib.closing(sqlite3.connect(f"{self.path.resolve().as_uri()}?mode=rw", uri=True)) as second:
                    second.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def sync(self) -> None:
        """Wait until all that was committed is on the disk. Call this from a thread: other statements run meanwhile."""
        if self.path == MEMORY:
            return
        try:
            # SQLite syncs the database itself at a checkpoint, and holds no lock on the log that closing it would drop.
            with open(f"{self.path}-wal", "rb") as log:
                os.fsync(log.fileno())
        except FileNotFoundError:
            return
        except OSError as error:
            raise StoreError(f"can't write {self.path} to the disk: {error.strerror}; check the disk") from error

    def shrink(self) -> None:
        """Give free pages back to the file system. Not for use inside a transaction."""
        with self._locked_with_store_errors():
            # `execute` would stop after the first page.
            self._connection.executescript(f"PRAGMA incremental_vacuum({MAX_FREED_PAGES})")

    def run(self, sql: str, values: Sequence[Any] = ()) -> list[tuple]:
        """Execute one statement and return its rows."""
        with self._locked_with_store_errors():
            return self._connection.execute(sql, values).fetchall()

    def run_each(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        """Execute one statement for many rows, all or none."""
        with self.transaction(), self._locked_with_store_errors():
            self._connection.executemany(sql, rows)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all of the block's statements, or none."""
        with self._lock:
            with self._locked_with_store_errors():
                is_inside = self._connection.in_transaction
            if is_inside:  # the outer transaction decides
                yield
                return
            self.run("BEGIN IMMEDIATE")
            try:
                yield
                self.run("COMMIT")
            except BaseException:  # re-raised, a cancellation too: half a transaction must not stay
                if self._connection.in_transaction:  # sqlite has ended it itself when the disk is full
                    self._connection.execute("ROLLBACK")
                raise

    @contextmanager
    def durable(self) -> Iterator[None]:
        """Sync everything written in the block to the disk. Not for use inside a transaction."""
        with self._lock:
            self.run("PRAGMA synchronous = FULL")
            try:
                yield
            finally:
                self.run("PRAGMA synchronous = NORMAL")

    @contextmanager
    def _locked_with_store_errors(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except sqlite3.Error as error:
            if self.path != MEMORY and any(word in str(error) for word in BROKEN):
                with contextlib.suppress(OSError):
                    suspect_marker(self.path).touch()
            raise StoreError(
                f"the store {self.path} can't be used: {error}; "
                "free some disk space and check the disk, then start again"
            ) from error


def open_database(path: Path, now: float) -> Database:
    """Open the file or begin a new one; a corrupt one is set aside. `now` is unix seconds. Raises StoreError."""
    try:
        if path != MEMORY:
            path.parent.mkdir(parents=True, exist_ok=True)
        try:
            return Database(path, opened_at=now)
        except sqlite3.OperationalError as error:  # locked, no rights, disk full: nothing is wrong with the file
            if not path.is_file() or "malformed" not in str(error):
                raise StoreError(f"can't open the store {path}: {error}; check the disk's space and rights") from error
            aside = _set_aside(path, now)
            why = str(error)
        except sqlite3.DatabaseError as error:
            aside = _set_aside(path, now)
            why = str(error)
        suspect_marker(path).unlink(missing_ok=True)
        database = Database(path, _notice(path, aside, why), now)
        _salvage(aside, database)
        return database
    except (OSError, sqlite3.Error) as error:
        raise StoreError(f"can't open the store {path}: {error}; check the disk's space and rights") from error


def suspect_marker(path: Path) -> Path:
    """Return the path of a marker file that exists while the database is suspected to be corrupt."""
    return path.with_name(f"{path.name}.suspect")


def _set_aside(path: Path, now: float) -> Path:
    aside = path.with_name(f"{path.name}.corrupt-{int(now)}")
    number = 0
    while aside.exists():
        number += 1
        aside = path.with_name(f"{path.name}.corrupt-{int(now)}-{number}")
    for suffix in ("-wal", "-shm"):
        companion = path.with_name(path.name + suffix)
        if companion.exists():
            companion.rename(aside.with_name(aside.name + suffix))
    path.rename(aside)
    return aside


def _salvage(aside: Path, database: Database) -> None:
    """Copy the rows that can still be read; they are checked when they are used."""
    with contextlib.suppress(sqlite3.Error):
        with contextlib.closing(sqlite3.connect(aside)) as old:
            for table in SALVAGED:
                with contextlib.suppress(sqlite3.Error, StoreError):  # up to the first page that can't be read
                    rows = old.execute(f"SELECT * FROM {table}")
                    columns = [name for name, *_ in rows.description]  # an older schema has fewer
                    placeholders = ", ".join("?" * len(columns))
                    for row in rows:
                        database.run(
                            f"INSERT OR IGNORE INTO {table} ({', '.join(columns)}) VALUES ({placeholders})", row
                        )


def _notice(path: Path, aside: Path, why: str) -> str:
    return (
        f"The store {path.name} was corrupt ({' '.join(why.split())[:120]}) and is now {aside.name}; a new one was "
        "begun. Groups that were not trained on yet are lost. Check the disk; delete the old file when you don't "
        "need it."
    )


class ReadOnlyDatabase(Database):
    """Reads a node's file without checking or changing it. An older schema is migrated in a temporary copy."""

    def _prepare(self) -> None:
        ((version,),) = self.run("PRAGMA user_version")
        if version < len(MIGRATIONS):
            with self._locked_with_store_errors(), contextlib.closing(self._connection) as stored:
                self._connection = sqlite3.connect("", isolation_level=None, check_same_thread=False)
                stored.backup(self._connection)
                self._migrate(version)
        self.run("PRAGMA query_only = ON")
