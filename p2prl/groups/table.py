"""Rollout groups on disk: their bodies, their state, the counters of our own groups.

A body is the signed group, and a counter its worker's serial number for it. A home is a node's data directory. Manifests
may list groups by short ids, which are prefixes.

A counter is never used twice, even after a crash. The id of a trained group is remembered, also when its body
was pruned or never came. Our own groups that wait for the learner are never pruned. Recipes of one home share the file, and
each sees only its own groups. Rows of groups that no step has used are also kept in memory, since the loops ask for them many
times a second. Not thread-safe, but for `prune`.

The bodies of a sample of trained groups are kept for inspection, as long as there is room: SAMPLE groups for each policy
version, the same ones on every node that has them all.
"""

from collections.abc import Collection, Iterable

import msgspec

from p2prl.records import Group, GroupHeader, Rewards, Version
from p2prl.runtime.database import Database
from p2prl.versions.chain.manifest import id_range, is_short, short_id

RESERVED = 64  # counters reserved by one write to the disk
SAMPLE = 64
MAX_SAMPLED = 4096
MAX_SAMPLE_BYTES = 128 * 2**20  # of all versions
MAX_TRAINED = 50_000  # ids of trained groups that are remembered, unless younger groups can still be trained on
# "trained" is a separate column. Only older releases write "held".
STATES = ("own", "held", "admitted", "refused", "dropped")
UNUSED = ("own", "admitted")  # states in which a step may use a group
ORDERS = {  # of the sample
    "newest": "step DESC, id",
    "best": "reward_mean DESC, step DESC, id",
    "worst": "reward_mean, step DESC, id",
}
# Avoids the columns after `body`: SQLite would read each row's whole body to reach them.
_SAMPLED = f"""
    SELECT rowid FROM (
        SELECT rowid, ROW_NUMBER() OVER newest AS number, SUM(content_bytes) OVER newest AS total FROM (
            SELECT rowid, content_bytes, updated_at, ROW_NUMBER() OVER (PARTITION BY term, step, hash ORDER BY id) AS place
            FROM groups WHERE trained = 1
        ) WHERE place <= {SAMPLE} WINDOW newest AS (ORDER BY updated_at DESC, rowid DESC)
    ) WHERE number <= {MAX_SAMPLED} AND total <= {MAX_SAMPLE_BYTES}
"""
_STATE = "CASE WHEN trained THEN 'trained' ELSE state END"
# The column `teaches` is `has_advantage`, and `reward_variance` is no longer used.
_COLUMNS = (
    f"id, maker, counter, term, step, hash, own, {_STATE}, reason, reward_mean, num_answers, made_at, content_bytes, "
    "updated_at, teaches, EXISTS (SELECT 1 FROM rewards WHERE rewards.id = groups.id)"
)


class StoredGroup(msgspec.Struct, frozen=True):
    """A group without its body. `state`: own (made here), admitted, trained, dropped or refused."""

    id: bytes
    worker: str
    counter: int
    version: Version
    own: bool
    state: str
    reason: str
    reward_mean: float
    num_answers: int  # completions
    made_at: float
    content_bytes: int
    updated_at: float  # when the group was saved, validated, dropped or trained on
    has_advantage: bool  # its completions have different rewards
    has_rewards: bool = False  # from the leader, in a swarm with reward code

    @property
    def header(self) -> GroupHeader:
        return GroupHeader(self.id, self.content_bytes, self.version, self.num_answers, self.reward_mean)


class GroupTable:
    """`swarm` is the id of the recipe's swarm."""

    def __init__(self, database: Database, swarm: bytes) -> None:
        self._db = database
        self._swarm = swarm
        # A new file's counters start from the time, so that a node that lost its database but not its key repeats none.
        self._first_counter = int(database.opened_at) << 16
        self._next_counter = self._reserved = 0
        unused = self._rows("state IN ('own', 'admitted') AND trained = 0 ORDER BY rowid")
        self._unused = {row.id: row for row in unused}

    def save(self, group: Group, header: GroupHeader, signed: bytes, state: str, now: float) -> None:
        """Save a group; does nothing when it is here already."""
        version = group.versions[0]
        own = state == "own"
        with self._db.transaction():
            trained = bool(self._db.run("SELECT 1 FROM trained WHERE id IN (?, ?)", (header.id, short_id(header.id))))
            values = (
                header.id, group.worker, group.counter, version.term, version.step, version.hash, own, state, "",
                header.reward_mean, header.num_answers, group.made_at, now, len(signed), trained, signed, self._swarm,
                group.has_advantage, 0.0,
            )  # fmt: skip
            placeholders = ", ".join("?" * len(values))
            is_added = self._db.run(f"INSERT OR IGNORE INTO groups VALUES ({placeholders}) RETURNING 1", values)
        if is_added:
            self._refresh_cache((header.id,))

    def save_rewards(self, record: Rewards, signed: bytes) -> None:
        """Save the rewards of a group that is here. It keeps its place in the order of waiting groups."""
        mean = sum(record.totals) / len(record.totals)
        has_advantage = len(set(record.totals)) > 1
        with self._db.transaction():
            self._db.run("INSERT OR REPLACE INTO rewards VALUES (?, ?)", (record.group_id, signed))
            self._db.run(
                "UPDATE groups SET reward_mean = ?, teaches = ? WHERE id = ?",
                (mean, has_advantage, record.group_id),
            )
        if (row := self._unused.get(record.group_id)) is not None:
            self._unused[row.id] = msgspec.structs.replace(
                row, reward_mean=mean, has_advantage=has_advantage, has_rewards=True
            )

    def delete_rewards(self, group_id: bytes) -> None:
        self._db.run("DELETE FROM rewards WHERE id = ?", (group_id,))
        if (row := self._unused.get(group_id)) is not None:
            self._unused[group_id] = msgspec.structs.replace(row, has_rewards=False)

    def rewards(self, group_id: bytes) -> bytes | None:
        """The signed `Rewards`."""
        rows = self._db.run("SELECT sealed FROM rewards WHERE id = ?", (group_id,))
        return rows[0][0] if rows else None

    def set_state(self, group_ids: Collection[bytes], state: str, reason: str, now: float) -> None:
        assert state in STATES, state
        rows = [(state, reason, now, group_id) for group_id in group_ids]
        self._db.run_each("UPDATE groups SET state = ?, reason = ?, updated_at = ? WHERE id = ?", rows)
        self._refresh_cache(group_ids)

    def _refresh_cache(self, group_ids: Iterable[bytes]) -> None:
        """Reload these groups' rows into the in-memory cache."""
        for group_id in group_ids:
            self._unused.pop(group_id, None)
            row = self.get(group_id)
            if row is not None and row.state in UNUSED:
                self._unused[group_id] = row

    def mark_trained(self, group_ids: Iterable[bytes], now: float) -> None:
        """Remember the groups that the head's chain trained on, held here or not. Bodies stay a while after `now`."""
        rows = [(group_id,) for group_id in group_ids]
        with self._db.transaction():
            self._db.run_each("INSERT OR IGNORE INTO trained (id) VALUES (?)", rows)
            marked = "UPDATE groups SET trained = 1, updated_at = MAX(updated_at, ?2) WHERE id = ?1 AND trained = 0"
            self._db.run_each(marked, [(*row, now) for row in rows])
        for (group_id,) in rows:
            self._unused.pop(group_id, None)

    def unmark_trained(self, group_ids: Iterable[bytes]) -> None:
        """Return groups to their earlier state, after a rollback."""
        rows = [(group_id,) for group_id in group_ids]
        with self._db.transaction():
            self._db.run_each(
                "DELETE FROM trained WHERE id IN (?, ?)", [(group_id, short_id(group_id)) for (group_id,) in rows]
            )
            self._db.run_each("UPDATE groups SET trained = 0 WHERE id = ?", rows)
        self._refresh_cache([group_id for (group_id,) in rows])

    def knows(self, group_id: bytes) -> bool:
        """Whether a group with this short id is here, or was trained on."""
        conditions = (f"EXISTS (SELECT 1 FROM {table} WHERE id BETWEEN ?1 AND ?2)" for table in ("groups", "trained"))
        return bool(self._db.run(f"SELECT 1 WHERE {' OR '.join(conditions)}", id_range(group_id)))

    def full_ids(self, listed: Iterable[bytes]) -> list[bytes]:
        """Expand the short ids that manifests list to full ids, for the groups that are stored here."""
        sql = "SELECT id FROM groups WHERE id BETWEEN ? AND ?"
        ids = list[bytes]()
        for group_id in listed:
            rows = self._db.run(sql, id_range(group_id)) if is_short(group_id) else []
            ids += [full_id for (full_id,) in rows] or [group_id]
        return ids

    def at_counter(self, worker: str, counter: int) -> bytes | None:
        """Return the id of the worker's group with this counter. Refused groups don't count."""
        condition = "maker = ? AND counter = ? AND state != 'refused' AND swarm = ?"
        sql = f"SELECT id FROM groups WHERE {condition} ORDER BY rowid LIMIT 1"
        rows = self._db.run(sql, (worker, counter, self._swarm))
        return rows[0][0] if rows else None

    def get(self, group_id: bytes) -> StoredGroup | None:
        rows = self._rows("id = ?", (group_id,))
        return rows[0] if rows else None

    def body(self, group_id: bytes) -> bytes | None:
        """The signed group."""
        rows = self._db.run("SELECT body FROM groups WHERE id = ?", (group_id,))
        return rows[0][0] if rows else None

    def own_waiting(self) -> list[StoredGroup]:
        """Return our groups that are neither trained on the head's chain nor given up, the longest waiting first."""
        return [row for row in self._unused.values() if row.own]

    def unused(self, group_ids: Iterable[bytes]) -> list[StoredGroup]:
        """Return those of the groups that a step may use."""
        return [self._unused[group_id] for group_id in group_ids if group_id in self._unused]

    def to_train(self) -> list[StoredGroup]:
        """Return all groups that a step may use, ours too, the longest waiting first."""
        return list(self._unused.values())

    def sample(self, order: str, step: int | None, worker: str, limit: int) -> list[StoredGroup]:
        """Return trained groups in one of ORDERS; of the version at `step` and of `worker`, where these are given."""
        wanted = {"step = ?": step, "maker = ?": worker or None}
        filters = {clause: value for clause, value in wanted.items() if value is not None}
        clauses = " AND ".join(["trained = 1", *filters])
        ordered = self._db.run(
            f"SELECT rowid FROM groups WHERE {clauses} ORDER BY {ORDERS[order]}", [*filters.values()]
        )
        groups: list[StoredGroup] = []
        for (rowid,) in ordered:  # one by one, since each swarm has its own groups and `swarm` comes after `body`
            if len(groups) == limit:
                break
            groups += self._rows("rowid = ?", (rowid,))
        return groups

    def _rows(self, clause: str, values: tuple = ()) -> list[StoredGroup]:
        rows = self._db.run(f"SELECT {_COLUMNS} FROM groups WHERE swarm = ? AND {clause}", (self._swarm, *values))
        return [
            StoredGroup(
                group_id,
                worker,
                counter,
                Version(term, step, hash),
                bool(own),
                *columns,
                has_advantage=bool(has_advantage),
                has_rewards=bool(scored),
            )
            for group_id, worker, counter, term, step, hash, own, *columns, has_advantage, scored in rows
        ]

    def prune(self, max_bytes: int, older_than: float, num_young: int = 0) -> int:
        """Delete finished groups from before `older_than`, except the sample, then more until `max_bytes` are left.

        Trained groups go first, then refused and dropped ones, then admitted ones; the oldest first. Our groups that wait
        for the learner stay, and so do the ids of the last `num_young` trained groups. Return the number of deleted groups.
        """
        done = "trained = 1 OR state IN ('refused', 'dropped', 'held')"
        with self._db.transaction():
            before = self._count("groups")
            old = f"SELECT rowid FROM groups WHERE ({done}) AND updated_at < ? AND rowid NOT IN ({_SAMPLED})"
            self._db.run(f"DELETE FROM groups WHERE rowid IN ({old})", (older_than,))
            ((stored_bytes,),) = self._db.run("SELECT COALESCE(SUM(content_bytes), 0) FROM groups")
            order = f"CASE WHEN trained = 1 THEN 0 WHEN {done} THEN 1 ELSE 2 END"
            may_go = f"({done}) OR own = 0 OR swarm != ?"
            candidates = f"SELECT rowid, id, content_bytes FROM groups WHERE {may_go} ORDER BY {order}, rowid"
            evicted_rows: list[tuple[int]] = []
            evicted_ids: list[bytes] = []
            if stored_bytes > max_bytes:
                for rowid, group_id, content_bytes in self._db.run(candidates, (self._swarm,)):
                    if stored_bytes <= max_bytes:
                        break
                    stored_bytes -= content_bytes
                    evicted_rows.append((rowid,))
                    evicted_ids.append(group_id)
            self._db.run_each("DELETE FROM groups WHERE rowid = ?", evicted_rows)
            self._db.run("DELETE FROM rewards WHERE id NOT IN (SELECT id FROM groups)")
            newest = "SELECT COALESCE(MAX(number), 0) FROM trained"
            self._db.run(f"DELETE FROM trained WHERE number <= ({newest}) - ?", (max(MAX_TRAINED, num_young),))
            pruned = before - self._count("groups")
        for group_id in evicted_ids:
            self._unused.pop(group_id, None)
        self._db.shrink()
        return pruned

    def _count(self, table: str) -> int:
        ((count,),) = self._db.run(f"SELECT COUNT(*) FROM {table}")
        return count

    # -- counters ---------------------------------------------------------------------------------------------------

    def was_released(self, founder: str) -> bool:
        """Whether this node was last off duty in a swarm of this founder."""
        return bool(self._db.run("SELECT 1 FROM counters WHERE name = ? AND reserved", (f"released {founder}",)))

    def save_released(self, founder: str, is_released: bool) -> None:
        with self._db.transaction():
            self._db.run("INSERT OR REPLACE INTO counters VALUES (?, ?)", (f"released {founder}", is_released))

    def next_counters(self, num: int) -> tuple[int, ...]:
        """Return numbers that no group of this node has had. They rise by 1, with gaps after a restart."""
        while self._reserved - self._next_counter < num:
            self._reserve()
        first = self._next_counter
        self._next_counter = self._next_counter + num
        return tuple(range(first, first + num))

    def _reserve(self) -> None:
        with self._db.durable(), self._db.transaction():
            rows = self._db.run("SELECT reserved FROM counters WHERE name = 'groups'")
            start = rows[0][0] if rows else self._first_counter
            self._db.run("INSERT OR REPLACE INTO counters VALUES ('groups', ?)", (start + RESERVED,))
        if start != self._reserved or not self._reserved:
            self._next_counter = start  # another process reserved meanwhile, or this is the first time
        self._reserved = start + RESERVED
