"""Read a run's chain of versions and its curves from a node's home, whether the daemon runs or not.

A run that changed its recipe spans several swarms, which form its lineage.

Invariants: the database is opened read-only; a manifest counts only under its own hash and with its learner's signature.
Versions that the founder or the learners took back are not on the chain, even if the node has not run since.
"""

import shutil
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Self

import msgspec

from p2prl.core.lineage import Lineage
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError, PeerError, StoreError, WrongSwarm
from p2prl.evaluation.best import Best, find_best, find_kept
from p2prl.evaluation.curves.curve_table import CurveTable, Query
from p2prl.evaluation.curves.curve_writer import CurveWriter, Link, is_imported
from p2prl.evaluation.curves.curves import Rows
from p2prl.evaluation.curves.run_curves import RunCurves, Stage, earlier_stages
from p2prl.evaluation.history import History
from p2prl.evaluation.loops.cross_check import OPINIONS, Opinion, stop_of
from p2prl.recipe import Recipe
from p2prl.records import Hash, Manifest, Roster, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.database import MEMORY, Database, swarm_key
from p2prl.runtime.paths import Home
from p2prl.versions.chain.credit import read_pruned
from p2prl.versions.chain.table import HEAD, Row
from p2prl.versions.chain.tree import BASE_ID, is_valid_under
from p2prl.versions.dropped import DroppedBranch, read_manifests
from p2prl.versions.transfer.partial import content_path

MIN_FREE_BYTES = 2**20  # SQLite writes an index file even to read
Chain = list[codec.SignedRecord[Manifest]]  # the oldest first


@dataclass(frozen=True)
class StoredChain:
    home: Home  # of the recipe's swarm
    recipe: Recipe
    recipe_text: str
    chain: tuple[Manifest, ...]  # the head and its ancestors, oldest first; most old ones are pruned
    ids: Mapping[int, Hash] = field(default_factory=dict)  # of the chain's manifests, by step
    roster: Roster | None = None  # the founder's newest, less the learners that others have stopped
    fork_step: int | None = None  # for a dropped branch; what the home knows of later steps concerns another one

    @classmethod
    def read(cls, home: Home, recipe: Recipe, text: str) -> Self:
        """Read a home for one recipe. Raises StoreError."""
        home = home.of(recipe.swarm_id)
        roster = _roster_in_force(home, recipe)
        chain = _chain_to(home, recipe, None)
        if roster is not None:
            chain = _valid_part(chain, roster) or _valid_part(_chain_to(home, recipe, roster.go_on_from), roster)
        return cls(
            home=home,
            recipe=recipe,
            recipe_text=text,
            chain=tuple(signed.record for signed in chain),
            ids={signed.record.version.step: signed.id for signed in chain},
            roster=roster,
        )

    @property
    def base(self) -> Version:
        """The version that this swarm starts from: the base model, or weights from an earlier swarm of the lineage."""
        return self.recipe.start

    def of(self, swarm: str) -> Self | None:
        """Return the versions of another swarm of the lineage, by its id in hex, if its recipe is known here."""
        recipe_and_text = Lineage(self.recipe, self.home).recipe_of(bytes.fromhex(swarm)) if swarm else None
        return recipe_and_text and self.read(self.home, *recipe_and_text)

    def of_dropped(self, branch: DroppedBranch) -> Self:
        """Return the chain of a dropped branch. Raises StoreError."""
        shared = (each for each in self.chain if each.version.step <= branch.fork_step)
        by_step = {each.version.step: each for each in (*shared, *read_manifests(self.home, branch))}
        ids = {step: manifest_id for step, manifest_id in self.ids.items() if step <= branch.fork_step}
        return replace(
            self, chain=tuple(by_step[step] for step in sorted(by_step)), ids=ids, fork_step=branch.fork_step
        )

    def has_manifest(self, manifest_id: Hash) -> bool:
        """Whether this is a version of the swarm, on any branch."""
        if not self.home.database.is_file():
            return False
        with reading(self.home.database) as connection:
            row = connection.execute("SELECT sealed FROM manifests WHERE id = ?", (manifest_id,)).fetchone()
        return row is not None and isinstance(_verify_record(row[0], self.recipe.swarm_id), Manifest)

    def lineage(self) -> list[Self]:
        """Return the versions of this swarm and of those before it, the newest first."""
        swarms: list[Self] = [self]
        while parent := swarms[-1].of(swarms[-1].recipe.parent.swarm):
            swarms.append(parent)
        return swarms

    def whole_run_history(self) -> list[Manifest]:
        """Return `history`, after the manifests of earlier swarms that led to this one's first version."""
        manifests = self.history()
        versions = self
        last = self.base.step
        while versions := versions.of(versions.recipe.parent.origin):  # `origin`: the swarm that trained its `base`
            manifests = [each for each in versions.history() if each.version.step <= last] + manifests
            last = min(last, versions.base.step)
        return manifests

    def swarm_containing(self, step: int) -> Self:
        """Return the swarm of the lineage that trained this step.

        A rollback makes steps ambiguous. Then the head's ancestor is preferred to the version that was abandoned.
        """
        if self.base.step <= step <= self.head.step:
            return self
        if step < self.base.step and (origin := self.of(self.recipe.parent.origin)):
            return origin.swarm_containing(step)
        return next((each for each in self.lineage() if each.base.step < step <= each.head.step), self)

    @property
    def head(self) -> Version:
        return self.chain[-1].version if self.chain else self.base

    def history(self) -> list[Manifest]:
        """Return the chain together with the older manifests that this node kept, oldest first."""
        pruned = (manifest for _, manifest in read_pruned(self.home.own_manifests))
        by_step = {each.version.step: each for each in (*pruned, *self.chain)}
        return [by_step[step] for step in sorted(by_step) if step <= self.head.step]

    def rows(self) -> Iterator[Row]:
        """Yield the manifests of `history` as their learners signed them, the chain's first."""
        with reading(self.home.database) as connection:
            on_chain = set(self.ids.values())
            yield from (Row(*row) for row in connection.execute("SELECT * FROM manifests") if row[0] in on_chain)
        yield from (row for row, _ in read_pruned(self.home.own_manifests))

    def version(self, step: int) -> Version:
        """Return the version of a step. Raises ConfigError when it isn't known here."""
        if not step:
            return Version(term=0, step=0, hash=bytes.fromhex(self.recipe.model.hash))
        if (holder := self.swarm_containing(step)) is not self:
            return holder.version(step)
        if step == self.base.step:
            return self.base
        if step not in self.ids and (best := self.kept_at(step)):
            return best.version
        if step > self.head.step:
            raise ConfigError(f"there is no version {step}: the newest here is {self.head.step}")
        by_step = {manifest.version.step: manifest.version for manifest in self.chain}
        if step not in by_step and step == self.recipe.warm_start_step and (kept := self.kept_warm_start()):
            return kept
        if step not in by_step:
            raise ConfigError(f"version {step} is older than what this node keeps. See what is here: p2prl weights")
        return by_step[step]

    @property
    def is_finished(self) -> bool:
        return self.recipe.learner.is_finished(self.progress(self.head.step))

    def progress(self, step: int) -> int:
        """Return a version's `Recipe.progress`, from the nearest manifest that is kept."""
        holder = self.swarm_containing(step)
        is_pruned = holder.recipe.learner.counts_rows and step not in holder.ids
        counted = (each for each in (holder.history() if is_pruned else holder.chain) if each.version.step <= step)
        return holder.recipe.progress(step, max((each.num_groups for each in counted), default=0))

    def side_manifests(self) -> tuple[Manifest, ...]:
        """Return recent manifests that are not on the chain, as the node may follow one next."""
        if not self.home.database.is_file():
            return ()
        floor = self.head.step - self.recipe.learner.max_age
        on_chain = {manifest.version for manifest in self.chain}
        with reading(self.home.database) as connection:
            # The column `sealed` has the signed bytes.
            rows = connection.execute("SELECT sealed FROM manifests WHERE step >= ?", (floor,)).fetchall()
        verified = (_verify_record(data, self.recipe.swarm_id) for (data,) in rows)
        return tuple(each for each in verified if isinstance(each, Manifest) and each.version not in on_chain)

    def num_unread(self) -> int:
        """Number of manifests of this swarm that only another release can read."""
        if not self.home.database.is_file():
            return 0
        with reading(self.home.database) as connection:
            signed = connection.execute("SELECT sealed FROM manifests")
            # A list would form a cycle with the errors' tracebacks, and stay in a daemon's memory for long.
            verified = (_verify_record(data, self.recipe.swarm_id) for (data,) in signed)
            return sum(isinstance(each, PeerError) and not isinstance(each, WrongSwarm) for each in verified)

    def kept_best(self) -> Best | None:
        """Return the version that the node keeps for its reward, unless it was taken back or its branch has lost."""
        best = find_best(self.home.states) if self.fork_step is None else None
        if best is None or (best.version.step > self.head.step and self.roster is not None):
            return None
        return best if self.curve_table.has(best.version) else None

    def unconfirmed_best(self) -> Best | None:
        """Return a kept version that may be off the chain. It is exported only by its step, and never as the best."""
        kept = find_kept(self.home.states) if self.fork_step is None else []
        return self.curve_table.unconfirmed(best for best in kept if best.version.step <= self.head.step)

    def warm_start(self) -> Version | None:
        """Return the version that this recipe's demonstrations have made, if it is known."""
        step = self.recipe.warm_start_step
        return self.curve_table.get(step).record.version if self.base.step < step <= self.head.step else None

    def kept_warm_start(self) -> Version | None:
        """Return that version if its full weights are here."""
        version = self.warm_start()
        return version if version and content_path(self.home.states, version.hash).is_file() else None

    def kept_at(self, step: int) -> Best | None:
        kept = (self.kept_best(), self.unconfirmed_best())
        return next((best for best in kept if best and best.version.step == step), None)

    def links(self) -> list[Link]:
        return [(self.ids.get(manifest.version.step, b""), manifest) for manifest in self.chain]

    @cached_property
    def curve_table(self) -> CurveTable:
        """The curves of this chain. If the stored ones are not, a copy in memory is changed as the node would change it."""
        stored = stored_curves(self.home, self.recipe.swarm_id)
        if stored is not None and (not self.chain or stored.has(self.head)):
            return stored
        table = CurveWriter(Database(MEMORY), self.recipe)
        last_shared = self.head.step if self.fork_step is None else self.fork_step
        links = self.links()
        if stored is None:
            table.import_older(self.home, [link for link in links if link[1].version.step <= last_shared])
        else:
            for row in stored.between(0, last_shared):
                table.put(row)
        table.follow(*table.missing(reversed(links)))
        return table

    @cached_property
    def run_curves(self) -> RunCurves:
        """The curves from the base model to the head, across all recipes of the lineage."""
        lineage = Lineage(self.recipe, self.home)
        origins = {each.recipe.swarm_id: each for each in self.origins}
        earlier = earlier_stages(lineage, lambda recipe: origins[recipe.swarm_id].curve_table)
        return RunCurves([Stage(self.recipe, self.curve_table, self.head.step), *earlier], lineage)

    def curves(self, most: int = 0) -> Rows:
        """Return the plotted values of all steps of the run, or of an even sample of about `most` steps."""
        run = self.run_curves
        return run.figures(run.sample(most) if most else run.all())

    def score_history(self) -> History:
        """Return a sample of this recipe's verified scores, which includes those of all versions that may be here."""
        steps = [manifest.version.step for manifest in self.chain]
        steps += [kept.version.step] if (kept := self.kept_best()) else []
        return Stage(self.recipe, self.curve_table, self.head.step).history(steps)

    def scores(self) -> dict[int, float]:
        """Return the rewards on held-out prompts of `score_history`, by step."""
        return {step: score.reward for step, score in self.score_history().reliable().items()}

    def start_score(self) -> float | None:
        """Return the held-out reward of the version that the recipe starts from."""
        return self.scores().get(self.base.step)

    @cached_property
    def origins(self) -> list[Self]:
        """Return these versions, then those of the swarm that trained their base, and so on."""
        swarms: list[Self] = [self]
        while origin := swarms[-1].of(swarms[-1].recipe.parent.origin):
            swarms.append(origin)
        return swarms


def _roster_in_force(home: Home, recipe: Recipe) -> Roster | None:
    rosters = Rosters(recipe, home.roster, SystemClock())
    if rosters.newest is None or not home.database.is_file():
        return rosters.newest
    with reading(home.database) as connection:
        sql = "SELECT value FROM marks WHERE name = ?"
        row = connection.execute(sql, (swarm_key(OPINIONS, recipe.swarm_id),)).fetchone()
    saved = msgspec.msgpack.decode(row[0], type=list[bytes]) if row else []
    opinions = (codec.verify_record(data, Opinion, recipe.swarm_id).record for data in saved)
    if stop := stop_of([opinion for opinion in opinions if opinion.since == rosters.newest.since]):
        rosters.stop(stop.learners, stop.agreed)
    return rosters.newest


def _chain_to(home: Home, recipe: Recipe, manifest_id: Hash | None) -> Chain:
    return list(_read_chain(home.database, recipe.swarm_id, manifest_id))[::-1] if home.database.is_file() else []


def _valid_part(chain: Chain, roster: Roster) -> Chain:
    """Return the chain up to its last valid version; nothing if it does not lead through the resume point."""
    is_valid = roster.go_on_from == BASE_ID
    num_kept = 0
    for count, signed in enumerate(chain, start=1):
        is_valid = is_valid_under(roster, signed.id, signed.record, is_parent_valid=is_valid)
        if is_valid:
            num_kept = count
    return chain[:num_kept]


@contextmanager
def reading(database: Path) -> Iterator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(f"{database.absolute().as_uri()}?mode=ro", uri=True, timeout=5.0)) as connection:
            yield connection
    except sqlite3.Error as error:
        if shutil.disk_usage(database.parent).free < MIN_FREE_BYTES:
            raise StoreError(f"can't read the store {database}, because the disk is full; free some space") from None
        raise StoreError(
            f"can't read the store {database}: {error}; it may be corrupt or belong to another user"
        ) from None


def _query_of(database: Path) -> Query:
    def query(sql: str, values: Sequence[object]) -> list[tuple]:
        with reading(database) as connection:
            return connection.execute(sql, values).fetchall()

    return query


def stored_curves(home: Home, swarm: bytes) -> CurveTable | None:
    """Return a swarm's table of curves, unless its node has not run since a release before 0.8."""
    query = _query_of(home.database)
    return CurveTable(query, swarm) if home.database.is_file() and is_imported(query, swarm) else None


def _verify_record(data: bytes, swarm: bytes) -> Manifest | PeerError:
    try:
        return codec.verify_record(data, Manifest, swarm, owner=lambda manifest: manifest.learner).record
    except PeerError as error:
        return error


def _read_chain(database: Path, swarm: bytes, tip: Hash | None) -> Iterator[codec.SignedRecord[Manifest]]:
    """Read the manifests down from the head, or from `tip` if that is here."""
    try:
        with reading(database) as connection:
            connection.execute("BEGIN")  # one snapshot of the chain, which a running node prunes
            query = ("SELECT id FROM manifests WHERE id = ?", (tip,)) if tip else (HEAD, (swarm_key("head", swarm),))
            head_row = connection.execute(*query).fetchone()
            manifest_id = bytes(head_row[0]) if head_row else codec.ZERO_HASH
            while manifest_id != codec.ZERO_HASH:
                row = connection.execute("SELECT sealed, parent FROM manifests WHERE id = ?", (manifest_id,)).fetchone()
                if row is None:
                    raise StoreError(f"the store {database} lacks a version of its chain; start the node to fetch it")
                signed = codec.verify_record(row[0], Manifest, swarm, owner=lambda manifest: manifest.learner)
                if signed.id != manifest_id:
                    raise StoreError(f"the store {database} has a version under a wrong id; check the disk")
                yield signed
                manifest_id = row[1] or signed.record.parent_id  # the column `parent` skips pruned manifests
    except PeerError as error:
        raise StoreError(
            f"the store {database} has a version that can't be read ({error}); another release may have made it"
        ) from None
