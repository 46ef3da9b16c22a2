"""Write a swarm's table of curves: from manifests, from scores, from peers, and from what older releases stored."""

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from p2prl.evaluation.best import UNSCORED, Best, find_best
from p2prl.evaluation.curves.curve_table import COLUMNS, CurveRow, CurveTable, Query, Source, encoded
from p2prl.evaluation.curves.curves import StepRecord, record_of, reported_score
from p2prl.evaluation.history import History
from p2prl.evaluation.ranking import deciding_scores
from p2prl.evaluation.results import Evaluations, Score, score_in, score_metrics
from p2prl.recipe import Recipe
from p2prl.records import Hash, Manifest
from p2prl.runtime.database import Database, swarm_key
from p2prl.runtime.paths import Home
from p2prl.versions.chain.credit import credit_in, read_pruned

IMPORTED = "curves"  # This key of the table `marks` says that a swarm's older records are in the table of curves.
Link = tuple[Hash, Manifest]


def is_imported(query: Query, swarm: bytes) -> bool:
    return bool(query("SELECT 1 FROM marks WHERE name = ?", (swarm_key(IMPORTED, swarm),)))


def older_scores_file(home: Home) -> Path:
    """Return the file in which releases 0.6 and 0.7 kept a `History`."""
    return home.state / f"scores-{home.swarm}.json"


def _on_chain(row: CurveRow) -> CurveRow:
    """Return a row that has turned out to be on the chain. A score from before an absence then counts again."""
    score_source = Source.VERIFIED if row.score_source == Source.UNSURE else row.score_source
    return replace(row, source=Source.VERIFIED, score_source=score_source)


class CurveWriter(CurveTable):
    """All methods raise StoreError. `me` is the peer whose credit the rows count."""

    def __init__(self, database: Database, recipe: Recipe, me: str = "") -> None:
        super().__init__(database.run, recipe.swarm_id)
        self._database = database
        self._recipe = recipe
        self._me = me
        self.num_breaks = 0  # How often the chain has changed otherwise than by its next version.
        self.num_score_changes = 0

    def put(self, row: CurveRow) -> None:
        values = (self.swarm, row.step, *encoded(row))
        self._query(f"REPLACE INTO curves (swarm, step, {COLUMNS}) VALUES ({', '.join('?' * len(values))})", values)

    def missing(self, newest_first: Iterable[Link]) -> tuple[int, list[Link]]:
        """Return the step of the newest version of a chain that is in the table, and the later ones, the oldest first."""
        branch: list[Link] = []
        for manifest_id, manifest in newest_first:
            row = self.get(manifest.version.step)
            if row.source == Source.VERIFIED and row.record.manifest_id == manifest_id:
                return row.step, branch[::-1]
            branch.append((manifest_id, manifest))
        return self._recipe.start.step, branch[::-1]

    def follow(self, fork_step: int, branch: Sequence[Link]) -> None:
        """Replace the rows after `fork_step` by a branch. If that begins with a gap, our rows within it become unsure."""
        first = branch[0][1].version.step if branch else fork_step + 1
        later = "swarm = ?1 AND step > ?2"
        values = (self.swarm, fork_step)
        has_later = bool(self._query(f"SELECT 1 FROM curves WHERE {later} LIMIT 1", values))
        if not (has_later or branch):
            return
        with self._database.transaction():
            if has_later:
                unfounded = "step >= ?3 OR source < ?4"
                self._query(f"DELETE FROM curves WHERE {later} AND ({unfounded})", (*values, first, Source.UNSURE))
                doubted = "source = ?3, score_source = MIN(score_source, ?3)"
                self._query(f"UPDATE curves SET {doubted} WHERE {later}", (*values, Source.UNSURE))
            for manifest_id, manifest in branch:
                self._add(manifest_id, manifest)
        self.num_breaks += has_later or branch[-1][1].version.step > fork_step + len(branch)

    def _add(self, manifest_id: Hash, manifest: Manifest) -> None:
        credit = credit_in(manifest, self._me)
        known = self.get(manifest.version.step)
        row = replace(
            known,
            record=record_of(manifest_id, manifest).with_score_of(known.record),
            source=Source.VERIFIED,
            published_at=manifest.published_at,
            groups_before=manifest.num_groups - len(manifest.group_ids),
            groups_after=manifest.num_groups,
            own_groups=credit.groups,
            own_completions=credit.completions,
        )
        self.put(row)
        published = Evaluations(len(self._recipe.eval.sets))
        published.read(manifest.metrics)
        start = self._recipe.start.step
        if published.newest is not None and start <= published.newest.step <= row.step:
            self.set_score(published.newest.step, reported_score(manifest), manifest.eval_details)
        if published.base is not None:
            self.set_first_score(start, published.base)

    def set_score(self, step: int, metrics: Mapping[str, float], details: bytes = b"") -> None:
        """Set the verified score of the head's ancestor at a step. An unsure row may be another version's."""
        row = self.get(step)
        if not details and row.score_source == Source.VERIFIED:
            details = row.record.details
        is_new = (row.score_source, row.record.score, row.record.details) != (Source.VERIFIED, metrics, details)
        if row.source != Source.UNSURE and is_new:
            self.put(self._scored(row, metrics, Source.VERIFIED, details))
            self.num_score_changes += 1

    def set_first_score(self, step: int, score: Score) -> None:
        if self.get(step).score_source != Source.VERIFIED:
            self.set_score(step, score_metrics(step, score), score.details.encoded())

    def rank_of(self, metrics: Mapping[str, float]) -> float | None:
        """Return the figure by which a score competes for the best version, if it does."""
        score = score_in(metrics)
        deciding = deciding_scores(self._recipe, History({0: score} if score else {})).get(0)
        return deciding.reward if deciding and (self._recipe.has_reward_code or 0 <= deciding.reward <= 1) else None

    def _scored(self, row: CurveRow, metrics: Mapping[str, float], source: Source, details: bytes = b"") -> CurveRow:
        return replace(
            row,
            record=replace(row.record, score=dict(metrics), details=details),
            score_source=source if metrics else Source.NONE,
            rank=self.rank_of(metrics),
        )

    # -- from peers -------------------------------------------------------------------------------------------------

    def fill(self, records: Iterable[StepRecord]) -> None:
        """Add what a learner reports and this node lacks. Our unsure rows that it agrees with are on the chain."""
        with self._database.transaction():
            for record in records:
                known = self.get(record.step)
                if known.source and known.record.version != record.version:
                    continue
                row = _on_chain(known) if known.source >= Source.UNSURE else replace(known, source=Source.REPORTED)
                if record.version is None:  # The peer knows only a score.
                    row = known
                elif not row.record.metrics:
                    row = replace(row, record=record.with_score_of(row.record))
                if not row.score_source:
                    row = self._scored(row, record.score, Source.REPORTED, record.details)
                if row != known:
                    self.put(row)
                    self.num_score_changes += known.score_source == Source.UNSURE

    def confirm(self, record: StepRecord) -> None:
        """Take a version and its score as the learners have confirmed them."""
        row = self.get(record.step)
        if row.source >= Source.UNSURE and row.record.version != record.version:
            return
        if row.score_source == Source.REPORTED and row.record.version != record.version:
            row = self._scored(row, {}, Source.NONE)
        if row.source < Source.UNSURE:
            row = replace(row, record=record.with_score_of(row.record))
        row = _on_chain(row)
        if record.score and row.score_source != Source.VERIFIED:
            row = self._scored(row, record.score, Source.VERIFIED, record.details)
        self.put(row)
        self.num_score_changes += 1

    def drop_unsure(self, first: int) -> None:
        """Delete an unsure row that has turned out to be of another branch, with the unsure ones that follow from it."""
        with self._database.transaction():
            step = first
            while self.get(step).source == Source.UNSURE:
                self._query("DELETE FROM curves WHERE swarm = ? AND step = ?", (self.swarm, step))
                step += 1
        self.num_breaks += 1

    def mend(self, kept: Sequence[Best]) -> int:
        """Turn the damaged rows that were found into gaps, which peers fill. Return their number.

        The name of a kept version's file restores what its row needs, so that its weights stay.
        """
        by_step = {best.version.step: best for best in kept}
        self.at(by_step)
        steps = sorted(self.damaged)
        for step in steps:
            self.damaged.discard(step)
            found = self._query(f"SELECT {COLUMNS} FROM curves WHERE swarm = ? AND step = ?", (self.swarm, step))
            for _, *others in found:
                self.put(self._mended(CurveRow(StepRecord(step), *others), by_step.get(step)))
            self.num_breaks += 1
        return len(steps)

    def _mended(self, row: CurveRow, kept: Best | None) -> CurveRow:
        blank = replace(row, source=Source.NONE, score_source=Source.NONE, rank=None)
        if kept is None:
            return blank
        named = replace(blank, record=StepRecord(row.step, kept.version), source=Source.UNSURE, rank=row.rank)
        if row.score_source != Source.VERIFIED or kept.reward == UNSCORED or self._recipe.eval.best_by:
            return named
        return self._scored(named, score_metrics(row.step, Score(kept.reward)), Source.VERIFIED)

    # -- from older releases ----------------------------------------------------------------------------------------

    def import_older(self, home: Home, chain: Sequence[Link]) -> None:
        """Take in a chain, the oldest version first, with the home's pruned manifests and its other records of scores.

        This also refills a database that was replaced after damage.
        """
        last = chain[-1][1].version.step if chain else self._recipe.start.step
        on_chain = {manifest.version.step for _, manifest in chain}
        with self._database.transaction():
            for pruned, manifest in read_pruned(home.own_manifests):
                if pruned.step < last and pruned.step not in on_chain:
                    self._add(pruned.id, manifest)
            for link in chain:
                self._add(*link)
            with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
                history = msgspec.json.decode(older_scores_file(home).read_bytes(), type=History)
                for step, score in history.up_to(last).scores.items():
                    self.set_score(step, self.get(step).record.score | score_metrics(step, score))
            self._import_best(home, last)
            self._query("REPLACE INTO marks VALUES (?, 1)", (swarm_key(IMPORTED, self.swarm),))

    def _import_best(self, home: Home, last: int) -> None:
        """Releases before 0.6 stored no score but the one in the name of the best version's file."""
        best = find_best(home.states)
        if best is None or best.version.step > last:
            return
        step = best.version.step
        if self.get(step).record.version in (None, best.version) and not self._recipe.eval.best_by:
            self.set_first_score(step, Score(best.reward))
        row = self.get(step)
        if not row.source:  # Its manifest was pruned.
            self.put(replace(row, record=replace(row.record, version=best.version), source=Source.UNSURE))
