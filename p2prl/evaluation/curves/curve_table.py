"""The table with the metrics and the held-out score of every step of one recipe. Unlike manifests, it is never pruned.

Invariant: the rows describe the chain of the head, and each names its version. A score is stored in its version's row and
goes with it, so it never passes to other weights with the same step.

Only `gaps`, `credit` and a read of all rows take time in proportion to the run's length.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Any

import msgspec

from p2prl.evaluation.best import Best
from p2prl.evaluation.curves.curves import StepRecord
from p2prl.evaluation.history import History
from p2prl.evaluation.results import judged_from, score_in
from p2prl.records import Version
from p2prl.versions.chain.credit import Credit

MAX_SCORES = 64  # in the even sample from which a node judges its run
NUM_HIGHEST = 4  # The highest score may not count, if its evaluation lost many completions.
NUM_NEWEST = 4
BATCH_ROWS = 512
ALL_STEPS = 2**62
Query = Callable[[str, Sequence[Any]], list[tuple]]


class Source(IntEnum):
    """How this node knows a step or a score. What is only reported or unsure is shown, and decides nothing."""

    NONE = 0
    REPORTED = 1
    UNSURE = 2  # It was on this node's chain before a long absence, and the swarm may have gone on without it.
    VERIFIED = 3


class CurveRow(msgspec.Struct, frozen=True):
    """A record with what only this node knows about it. The fields are the table's columns."""

    record: StepRecord
    source: int = Source.NONE
    score_source: int = Source.NONE
    rank: float | None = None  # The score's deciding figure.
    published_at: float = 0.0
    groups_before: int = 0
    groups_after: int = 0
    own_groups: int = 0
    own_completions: int = 0

    @property
    def step(self) -> int:
        return self.record.step


COLUMNS = ", ".join(CurveRow.__struct_fields__)


class CurveTable:
    """Reads a swarm's rows. `query` runs SQL in the node's database, and raises StoreError."""

    def __init__(self, query: Query, swarm: bytes) -> None:
        self._query = query
        self.swarm = swarm
        self.damaged: set[int] = set()  # The steps whose rows were read and could not be decoded.

    def of(self, swarm: bytes) -> CurveTable:
        """Return the table of another recipe in the same database."""
        return CurveTable(self._query, swarm)

    def _select(self, condition: str, *values: object) -> list[CurveRow]:
        rows = self._query(f"SELECT step, {COLUMNS} FROM curves WHERE swarm = ? AND {condition}", (self.swarm, *values))
        return [self._decoded(*row) for row in rows]

    def _decoded(self, step: int, record: bytes, *others: Any) -> CurveRow:
        try:
            return CurveRow(msgspec.msgpack.decode(zlib.decompress(record), type=StepRecord), *others)
        except zlib.error, msgspec.DecodeError, TypeError:
            self.damaged.add(step)
            return CurveRow(StepRecord(step))

    def get(self, step: int) -> CurveRow:
        """Return a step's row, which is empty if nothing is known."""
        return next(iter(self._select("step = ?", step)), CurveRow(StepRecord(step)))

    def at(self, steps: Iterable[int]) -> list[CurveRow]:
        return self._select("step IN (SELECT value FROM json_each(?)) ORDER BY step", json.dumps([*steps]))

    def newest(self, last: int) -> CurveRow | None:
        """Return the last row up to a step whose version this node has verified."""
        rows = self._select("step <= ? AND source >= ? ORDER BY step DESC LIMIT 1", last, Source.UNSURE)
        return next(iter(rows), None)

    def between(self, first: int, last: int) -> Iterator[CurveRow]:
        while rows := self._select("step BETWEEN ? AND ? ORDER BY step LIMIT ?", first, last, BATCH_ROWS):
            yield from rows
            first = rows[-1].step + 1

    def has(self, version: Version) -> bool:
        """Whether this version is on the chain, or was before an absence. Only a verified score makes it the best."""
        row = self.get(version.step)
        return row.source >= Source.UNSURE and row.record.version == version

    def unconfirmed(self, kept: Iterable[Best]) -> Best | None:
        """Return the highest kept version whose score does not count until a peer confirms it, with that score."""
        found = []
        for best in kept:
            row = self.get(best.version.step)
            is_waiting = row.source == Source.UNSURE and row.score_source != Source.VERIFIED
            if is_waiting and row.record.version == best.version and row.rank is not None:
                found.append(best._replace(reward=row.rank))
            elif best.version.step in self.damaged:
                found.append(best)
        return max(found, default=None)

    def last_change(self) -> int:
        """Return a number that grows with each write."""
        return self._query("SELECT MAX(number) FROM curves", ())[0][0] or 0

    def changed_steps(self, since: int) -> list[int]:
        """Return the steps that were written after `last_change` returned `since`."""
        rows = self._query("SELECT step FROM curves NOT INDEXED WHERE number > ? AND swarm = ?", (since, self.swarm))
        return sorted(step for (step,) in rows)

    def scored_steps(self, first: int, last: int, most: int, source: Source) -> set[int]:
        """Return about `most` evenly spread steps with a score from `source`, and the highest and the last ones."""
        condition = "swarm = ?1 AND score_source > 0 AND score_source = ?2 AND step <= ?3"
        scored = f"SELECT step FROM curves INDEXED BY curves_scored WHERE {condition} AND step >= "
        values = (self.swarm, source, last)
        newest = [
            step for (step,) in self._query(f"{scored} ?4 ORDER BY step DESC LIMIT ?5", (*values, first, most + 1))
        ]
        if len(newest) <= most:
            return set(newest)
        sql = f"SELECT ({scored} value ORDER BY step LIMIT 1) FROM json_each(?4)"
        spread = self._query(sql, (*values, json.dumps([*spread_steps(first, newest[0], most)])))
        return {
            *newest[:NUM_NEWEST],
            *(step for (step,) in spread),
            *(row.step for row in self.highest(first, last, source)),
        }

    def highest(self, first: int, last: int, source: Source) -> list[CurveRow]:
        """Return the rows with the highest scores from `source`, the best first."""
        # The plus keeps SQLite from scanning the index of steps.
        condition = "rank IS NOT NULL AND score_source = ? AND +step BETWEEN ? AND ?"
        return self._select(f"{condition} ORDER BY rank DESC, step DESC LIMIT ?", source, first, last, NUM_HIGHEST)

    def history(self, first: int, last: int, num_sets: int, needed: Iterable[int] = ()) -> History:
        """Return a sample of the current judge's verified scores, which includes those of the `needed` steps."""
        newest = self.newest(last)
        judged = judged_from(newest.record.metrics) if newest else 0
        steps = self.scored_steps(max(first, judged), last, MAX_SCORES, Source.VERIFIED).union(needed)
        condition = "step IN (SELECT value FROM json_each(?)) AND score_source = ?"
        rows = self._select(condition, json.dumps([*steps]), Source.VERIFIED)
        scores = {
            row.step: score for row in rows if (score := score_in(row.record.score, num_sets, row.record.details))
        }
        return History(scores, judged).up_to(last)

    def gaps(self, first: int, last: int) -> list[range]:
        """Return the steps that are unknown or unsure."""
        sql = """
            SELECT before + 1, step FROM (
                SELECT step, LAG(step, 1, ?2 - 1) OVER (ORDER BY step) AS before FROM (
                    SELECT step FROM curves WHERE swarm = ?1 AND step BETWEEN ?2 AND ?3 AND source IN (?4, ?5)
                    UNION ALL SELECT ?3 + 1
                )
            ) WHERE step > before + 1
        """
        return [range(*ends) for ends in self._query(sql, (self.swarm, first, last, Source.REPORTED, Source.VERIFIED))]

    def credit(self, first: int, last: int, since: float) -> Credit:
        """Sum up this node's part in the versions that were published `since`. Those that it missed count as others' work."""
        sql = """
            SELECT SUM(own_groups), MAX(groups_after) - MIN(groups_before), SUM(own_groups > 0), SUM(own_completions)
            FROM curves INDEXED BY curves_credit
            WHERE swarm = ? AND step BETWEEN ? AND ? AND groups_after > 0 AND published_at >= ?
        """
        return Credit(*(total or 0 for total in self._query(sql, (self.swarm, first, last, since))[0]))


def spread_steps(first: int, last: int, most: int) -> range:
    """Return up to `most` steps. Their distance is a power of two, so that a growing plot keeps its points."""
    return range(first, last + 1, 1 << (max(0, last - first) // most).bit_length())


def encoded(row: CurveRow) -> tuple[object, ...]:
    """Return the values of `COLUMNS`."""
    return zlib.compress(msgspec.msgpack.encode(row.record), 1), *msgspec.structs.astuple(row)[1:]
