"""Read the model versions in a node's home (its data directory), whether the daemon runs or not.

A state file holds a version's full weights. A run that changed its recipe spans several swarms, which form its lineage.

Invariants: the database is opened read-only; a manifest counts only under its own hash and with its learner's signature.
Versions that the founder or the learners took back are not on the chain, even if the node has not run since.
"""

import json
import os
import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

import msgspec

from p2prl.core.lineage import Lineage
from p2prl.core.roster import Rosters
from p2prl.core.runs import find_run
from p2prl.errors import BadRecord, ConfigError, PeerError, StoreError, WrongSwarm
from p2prl.evaluation import levels, ranking
from p2prl.evaluation.best import Best, find_best, find_kept
from p2prl.evaluation.conditions import reward_step
from p2prl.evaluation.curves.curve_table import CurveTable, Query, Source
from p2prl.evaluation.curves.curve_writer import CurveWriter, Link, is_imported
from p2prl.evaluation.curves.curves import Rows
from p2prl.evaluation.curves.run_curves import RunCurves, Stage, earlier_stages
from p2prl.evaluation.history import History
from p2prl.evaluation.loops.cross_check import OPINIONS, Opinion, stop_of
from p2prl.evaluation.results import Score
from p2prl.evaluation.reward_code import assumed_absolute
from p2prl.evaluation.scores import Measurement
from p2prl.founder_code.consent import reads_trainer_state
from p2prl.recipe import Recipe
from p2prl.records import Hash, Manifest, Roster, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.database import MEMORY, Database, swarm_key
from p2prl.runtime.memory_files import memory_files_of
from p2prl.runtime.paths import Home
from p2prl.runtime.program import with_program_name
from p2prl.step_records import Recoveries, RewardLevels
from p2prl.versions.chain.credit import Credit, credit_of, read_pruned
from p2prl.versions.chain.download_plan import WeightSource, cheapest_path, sources_of
from p2prl.versions.chain.publish_plan import changes_nothing
from p2prl.versions.chain.recovery import find_recoveries
from p2prl.versions.chain.table import GOOD_STEP, HEAD, Row
from p2prl.versions.chain.tree import BASE_ID, is_valid_under
from p2prl.versions.dropped import DroppedBranch, read_manifests
from p2prl.versions.transfer.partial import content_path
from p2prl.versions.weight_files import why_state_invalid

MIN_FREE_BYTES = 2**20  # SQLite writes an index file even to read
_NAME = re.compile("[0-9a-f]{64}")
Chain = list[codec.SignedRecord[Manifest]]  # the oldest first


@dataclass(frozen=True)
class StoredVersions:
    home: Home  # of the recipe's swarm
    recipe: Recipe
    recipe_text: str
    chain: tuple[Manifest, ...]  # the head and its ancestors, oldest first; most old ones are pruned
    ids: Mapping[int, Hash] = field(default_factory=dict)  # of the chain's manifests, by step
    roster: Roster | None = None  # the founder's newest, less the learners that others have stopped
    fork_step: int | None = None  # for a dropped branch; what the home knows of later steps concerns another one

    @property
    def base(self) -> Version:
        """The version that this swarm starts from: the base model, or weights from an earlier swarm of the lineage."""
        return self.recipe.start

    def of(self, swarm: str) -> "StoredVersions | None":
        """Return the versions of another swarm of the lineage, by its id in hex, if its recipe is known here."""
        recipe_and_text = Lineage(self.recipe, self.home).recipe_of(bytes.fromhex(swarm)) if swarm else None
        return recipe_and_text and versions_of(self.home, *recipe_and_text)

    def of_dropped(self, branch: DroppedBranch) -> "StoredVersions":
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
        with _reading(self.home.database) as connection:
            row = connection.execute("SELECT sealed FROM manifests WHERE id = ?", (manifest_id,)).fetchone()
        return row is not None and isinstance(_verify_record(row[0], self.recipe.swarm_id), Manifest)

    def lineage(self) -> list["StoredVersions"]:
        """Return the versions of this swarm and of those before it, the newest first."""
        swarms: list[StoredVersions] = [self]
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

    def swarm_containing(self, step: int) -> "StoredVersions":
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
        with _reading(self.home.database) as connection:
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
        if step not in self.ids and (best := self._kept_at(step)):
            return best.version
        if step > self.head.step:
            raise ConfigError(f"there is no version {step}: the newest here is {self.head.step}")
        by_step = {manifest.version.step: manifest.version for manifest in self.chain}
        if step not in by_step and step == self.recipe.warm_start_step and (kept := self._kept_warm_start()):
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
        with _reading(self.home.database) as connection:
            # The column `sealed` has the signed bytes.
            rows = connection.execute("SELECT sealed FROM manifests WHERE step >= ?", (floor,)).fetchall()
        verified = (_verify_record(data, self.recipe.swarm_id) for (data,) in rows)
        return tuple(each for each in verified if isinstance(each, Manifest) and each.version not in on_chain)

    def num_unread(self) -> int:
        """Number of manifests of this swarm that only another release can read."""
        if not self.home.database.is_file():
            return 0
        with _reading(self.home.database) as connection:
            signed = connection.execute("SELECT sealed FROM manifests")
            # A list would form a cycle with the errors' tracebacks, and stay in a daemon's memory for long.
            verified = (_verify_record(data, self.recipe.swarm_id) for (data,) in signed)
            return sum(isinstance(each, PeerError) and not isinstance(each, WrongSwarm) for each in verified)

    def weights_file(self, version: Version, folder: Path, base: Callable[[], Path]) -> Path:
        """Return a state file in `folder`, where no running node deletes it; made from deltas when it isn't here.

        `base` prepares the base model. Raises StoreError when the state can't be made either.
        """
        if version.step == 0:
            return base()
        if (holder := self.swarm_containing(version.step)) is not self:
            return holder.weights_file(version, folder, base)
        if version == self.base:
            return self._start(folder, base)
        if (linked := _link_into(content_path(self.home.states, version.hash), folder)) is not None:
            return linked
        if (
            (best := self._kept_at(version.step))
            and best.version == version
            and best.is_saved
            and (linked := _link_into(best.path, folder))
        ):
            return linked
        if (copied := _copy_from_running_node(self.home, version, folder)) is not None:
            return copied
        path = cheapest_path(version, self._deltas(), _hashes_in(self.home.states) | {self.base.hash})
        if path is None:
            raise StoreError(
                f"the weights of version {version.step} are not on this disk; there are: {_ranges(self.steps_here())}"
            )
        from p2prl.versions.deltas import delta  # numpy: only where it is needed

        assert path.base is not None, "deltas have a base"
        state = (
            self._start(folder, base)
            if path.base.hash == self.base.hash
            else _link_into(content_path(self.home.states, path.base.hash), folder)
        )
        files = [content_path(self.home.blobs, source.content.content_hash) for source in path.sources]
        deltas = [linked for file in files if (linked := _link_into(file, folder)) is not None]
        if state is None or len(deltas) < len(files):
            raise StoreError(f"the node has just deleted files that version {version.step} is made from; try again")
        rebuilt = folder / f"rebuilt {version.hash.hex()}"
        try:
            for begin in range(0, len(deltas), delta.MAX_MERGED):
                chunk = slice(begin, begin + delta.MAX_MERGED)
                delta.apply_into(state, deltas[chunk], rebuilt, expected=path.sources[chunk][-1].version.hash)
                state = rebuilt
        except (BadRecord, OSError) as error:
            raise StoreError(
                f"version {version.step} can't be made from the deltas here: {error}. See: p2prl weights verify"
            ) from error
        return state

    def files_to_rebuild(self, *versions: Version) -> set[Path] | None:
        """Return the files that these versions consist of; None if one of them can't be made from this disk."""
        states = _hashes_in(self.home.states) | {self.base.hash}
        recoveries = find_recoveries(versions, self.chain, states, _hashes_in(self.home.blobs))
        if recoveries.keys() != set(versions):
            return None
        files = set[Path]()
        for root, deltas in recoveries.values():
            files.add(self.home.start if root.hash == self.base.hash else content_path(self.home.states, root.hash))
            files.update(content_path(self.home.blobs, delta.content_hash) for delta in deltas)
        return files

    def _start(self, folder: Path, base: Callable[[], Path]) -> Path:
        if not self.base.step:
            return base()
        if kept := _link_into(self.home.start, folder, self.base.hash.hex()):
            return kept
        if origin := self.of(self.recipe.parent.origin):
            with suppress(ConfigError, StoreError):
                if (version := origin.version(self.base.step)).hash == self.base.hash:
                    return origin.weights_file(version, folder, base)
        raise StoreError(
            f"version {self.base.step}, which this recipe starts from, is not here; start the node to fetch it"
        )

    def steps_here(self) -> list[int]:
        """Steps whose weights are on the disk or can be made from it, beginning with the one that the recipe starts from."""
        states = _hashes_in(self.home.states) | {self.base.hash}
        deltas = self._deltas()
        steps = [self.base.step]
        kept = filter(None, [] if self.recipe.warm_start_step in self.ids else [self._kept_warm_start()])
        for version in (*kept, *(manifest.version for manifest in self.chain)):
            if cheapest_path(version, deltas, states) is not None:
                steps.append(version.step)
                states.add(version.hash)  # ends the search for its children here
        return steps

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

    def _kept_warm_start(self) -> Version | None:
        """Return that version if its full weights are here."""
        version = self.warm_start()
        return version if version and content_path(self.home.states, version.hash).is_file() else None

    def _kept_at(self, step: int) -> Best | None:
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
        origins = {each.recipe.swarm_id: each for each in self._origins}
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
    def _origins(self) -> list["StoredVersions"]:
        """Return these versions, then those of the swarm that trained their base, and so on."""
        swarms: list[StoredVersions] = [self]
        while origin := swarms[-1].of(swarms[-1].recipe.parent.origin):
            swarms.append(origin)
        return swarms

    def ranked(self, best_by: str | None = None) -> tuple[list[Measurement], set[int]]:
        """Return the run's comparable scores, and the steps of the head's ancestors whose weights are here."""
        here = {0, self.base.step}
        stages = self.run_curves.stages
        for each, stage in zip(self._origins, stages, strict=True):
            steps = each.steps_here()[1:] + ([each.base.step] if each.home.start.exists() else [])
            steps += [kept.version.step] if (kept := each.kept_best()) else []
            here.update(step for step in steps if step <= stage.last)
        return list(ranking.measurements(self.recipe, self._comparable(here), best_by).values()), here

    def _comparable(self, here: set[int]) -> dict[int, Score]:
        return ranking.comparable([(stage.recipe, stage.history(here)) for stage in self.run_curves.stages])

    def _reward_levels(self) -> RewardLevels:
        metrics = self.curve_table.get(self.head.step).record.metrics
        return RewardLevels.of(metrics, self.recipe.reward.functions, assumed_absolute(self.recipe, self.home))

    def _doubt(self, here: set[int]) -> levels.Doubt:
        changing = levels.changing_in(self.recipe, self._comparable(here).values())
        return levels.doubt_about(self.recipe, self.recipe.eval.best_by, self._reward_levels(), changing)

    def best(self, best_by: str | None = None) -> tuple[int, float]:
        """Return the step and the deciding score of the best trained version whose weights are here. Raises StoreError.

        The versions of earlier recipes count too, as far as their scores are comparable. `best_by` replaces the recipe's.
        """
        scores, here = self.ranked(best_by)
        scores = [score for score in scores if score.step in here]
        if (best := ranking.best_trained(scores) or ranking.highest(scores)) is None:
            here.update(waiting.version.step for waiting in filter(None, [self.unconfirmed_best()]))
            raise StoreError(
                "no version whose weights are here was evaluated on held-out prompts, with rewards for enough of them; "
                f"choose one with --version. There are: {_ranges(sorted(here))}"
            )
        return best.step, best.reward

    def best_warnings(self) -> list[str]:
        """Return the reasons why another version than that of `best` may be better."""
        best_step, best = self.best()
        scores, here = self.ranked()
        first = scores[0]
        if doubt := self._doubt(here):
            fix, command = levels.remedy(self.recipe, self._reward_levels(), doubt)
            advice = with_program_name(fix.replace("{}", f"`{command}`"))
            return [
                f"version {best_step} has the highest score, but may not be the best: {doubt}. To find that, {advice}"
            ]
        warnings = []
        if first.step in {0, self.base.step} and first.reward >= best and not 0 < first.step == best_step:
            name = f"version {first.step}, where this recipe starts" if first.step else "the base model"
            warnings.append(
                f"no trained version here is better than {name}, which has {first.reward:.3f}: export that with "
                f"--version {first.step}"
            )
        peak = ranking.best_trained(scores)
        catch_up = "Let the founder's node run beside a member that was online then"
        waiting = self.unconfirmed_best()
        if waiting is not None and waiting.reward > best:
            step = waiting.version.step
            warnings.append(
                f"version {step} scored {waiting.reward:.3f}, but no peer has confirmed that it is still part of the run "
                "since an absence or damage to its record. "
                f"{catch_up}, or export that with --version {step}"
            )
        elif peak is not None and peak.reward > best:
            remedy = catch_up if peak.step > self.base.step else "A learner may have them"
            warnings.append(f"version {peak.step} scored {peak.reward:.3f}, but its weights are not here. {remedy}")
        elif self.curve_table.get(best_step).source == Source.UNSURE:
            warnings.append(
                f"no peer has confirmed that version {best_step} is part of the run and has that score, since an absence "
                f"or damage to its record. {catch_up}. If this node has trained alone, ignore this"
            )
        elif self._may_have_missed_better(best):
            warnings.append(
                f"this node has not verified all scores from its absence, so a better version may exist. {catch_up}"
            )
        if first.step < self.base.step and self._has_schedule_moved():
            warnings.append(
                "the reward code reads trainer_state, and the run's end has moved, so earlier scores may not be "
                f"comparable. To check: p2prl eval RECIPE --version N --against {best_step}"
            )
        kept = (each.kept_best() for each in self._origins[1:])
        left_out = [each.version.step for each in kept if each and each.version.step < first.step]
        if step := max(here.intersection(left_out), default=0):
            warnings.append(
                f"version {step} was the best of an earlier recipe, whose scores are not comparable. To compare it: "
                f"p2prl eval RECIPE --version N --against {step}"
            )
        return warnings

    def _may_have_missed_better(self, best: float) -> bool:
        reported = self.curve_table.highest(self.score_history().judged_from, self.head.step, Source.REPORTED)
        return any((row.rank or 0.0) > best for row in reported if row.step) or bool(self.run_curves.gaps())

    def _has_schedule_moved(self) -> bool:
        has_moved = len({reward_step(each.recipe) for each in self._origins}) > 1
        return has_moved and reads_trainer_state(self.recipe, self.home)

    def worse_than_best(self, step: int) -> str:
        """Return a warning if the last score up to `step` is clearly below that of a version that is here, or ""."""
        scores, here = self.ranked()
        last = next((score for score in reversed(scores) if score.step <= step), None)
        better = [score for score in scores if last and score.step in here and ranking.is_clearly_worse(last, score)]
        best = ranking.best_trained(better) or ranking.highest(better)
        if last is None or best is None or self._doubt(here):
            return ""
        if Recoveries.of(self.curve_table.get(step).record.metrics, step).last_step > last.step:
            return ""  # That score belongs to weights which a recovery has replaced since.
        which = "" if last.step == step else f", the last one evaluated before {step},"
        remedy = "the best with --best" if best.step else "the base model with --version 0"
        return (
            f"version {last.step}{which} is clearly worse than version {best.step}: its {ranking.score_name(self.recipe)} "
            f"is {last.reward:.3f}, against {best.reward:.3f}. Export {remedy}"
        )

    def last_good_step(self) -> int:
        """Return the newest step; if learners report a regression, the last good one whose weights are here."""
        if not self.chain:
            return self.base.step
        with _reading(self.home.database) as connection:
            row = connection.execute(
                "SELECT value FROM marks WHERE name = ?", (swarm_key(GOOD_STEP, self.recipe.swarm_id),)
            )
            (good,) = row.fetchone() or (-1,)  # saved by `evaluation.cross_check`
        here = self.steps_here() if 0 <= good < self.head.step else []
        return max((step for step in here if 0 < step <= good), default=self.head.step)

    def _deltas(self) -> dict[Version, list[WeightSource]]:
        """Return the deltas on the disk, by the version that they give."""
        here = _hashes_in(self.home.blobs)
        return {
            version: [
                each
                for each in sources
                if each.content.base and (each.content.content_hash in here or changes_nothing(each.content, version))
            ]
            for version, sources in sources_of(self.chain).items()
        }


def read_versions(home: Home, name: str = "") -> StoredVersions:
    """Read a home, for the run `name` or the recipe that ran last.

    Raises ConfigError if it has no run, StoreError for files that can't be read.
    """
    return versions_of(home, *find_run(home, name, as_written=not name))


def versions_of(home: Home, recipe: Recipe, text: str) -> StoredVersions:
    """Read a home for one recipe. Raises StoreError."""
    home = home.of(recipe.swarm_id)
    roster = _roster_in_force(home, recipe)
    chain = _chain_to(home, recipe, None)
    if roster is not None:
        chain = _valid_part(chain, roster) or _valid_part(_chain_to(home, recipe, roster.go_on_from), roster)
    return StoredVersions(
        home=home,
        recipe=recipe,
        recipe_text=text,
        chain=tuple(signed.record for signed in chain),
        ids={signed.record.version.step: signed.id for signed in chain},
        roster=roster,
    )


def _roster_in_force(home: Home, recipe: Recipe) -> Roster | None:
    rosters = Rosters(recipe, home.roster, SystemClock())
    if rosters.newest is None or not home.database.is_file():
        return rosters.newest
    with _reading(home.database) as connection:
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


def _hashes_in(folder: Path) -> set[Hash]:
    return {bytes.fromhex(path.name) for path in folder.glob("??/*") if _NAME.fullmatch(path.name)}


def _copy_from_running_node(home: Home, version: Version, folder: Path) -> Path | None:
    """Copy a version that the home's node has in memory, which is much quicker than applying an hour of deltas."""
    try:
        pid = int(json.loads(home.node_file.read_bytes())["pid"])
    except (OSError, ValueError, LookupError, TypeError):  # no node runs
        return None
    copy = folder / version.hash.hex()
    for path in memory_files_of(pid):
        try:
            # Only the copy is checked for certain: the node may patch its file at any moment.
            if not why_state_invalid(path, version.hash) and not why_state_invalid(
                shutil.copyfile(path, copy), version.hash
            ):
                return copy
        except OSError:
            pass
        copy.unlink(missing_ok=True)
    return None


def _link_into(path: Path, folder: Path, name: str = "") -> Path | None:
    """Link a file into `folder`, or copy it; None when it isn't here."""
    kept = folder / (name or path.name)
    try:
        try:
            os.link(path, kept)
        except FileExistsError:
            return kept
        except OSError:  # another disk, or one without links
            shutil.copyfile(path, kept)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"can't copy {path} to {folder}: {error.strerror}; free some space") from error
    return kept


def _ranges(steps: Sequence[int]) -> str:
    """Format 1, 2, 3, 7 as "1-3, 7"."""
    parts: list[list[int]] = []
    for step in steps:
        if parts and step == parts[-1][-1] + 1:
            parts[-1].append(step)
        else:
            parts.append([step])
    return ", ".join(f"{part[0]}" if len(part) == 1 else f"{part[0]}-{part[-1]}" for part in parts)


@contextmanager
def _reading(database: Path) -> Iterator[sqlite3.Connection]:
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
        with _reading(database) as connection:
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
        with _reading(database) as connection:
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


def credit_over(swarms: Sequence[StoredVersions], peer: str, since: float = 0.0) -> Credit:
    """Sum up a peer's credit in several swarms of a lineage, for the versions published `since`, in unix seconds."""
    return sum((credit_of(each.history(), peer, since) for each in swarms), Credit())
