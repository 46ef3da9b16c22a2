"""The curves of a whole run: a recipe's own table, over those parts of earlier recipes' tables that led to it.

What peers report of earlier recipes goes into the newest table too. So each earlier table goes on describing this node's own
chain of that recipe, even if the run went on from another branch.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.core.lineage import Lineage
from p2prl.evaluation.curves import curves
from p2prl.evaluation.curves.curve_table import ALL_STEPS, BATCH_ROWS, CurveRow, CurveTable, Source, spread_steps
from p2prl.evaluation.history import History
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.versions.store import milestone_before


class Stage(NamedTuple):
    """A recipe of the run, with the last step up to which its table describes the head's ancestors."""

    recipe: Recipe
    table: CurveTable
    last: int

    def history(self, needed: Iterable[int] = ()) -> History:
        recipe = self.recipe
        around_warm_start = (
            [recipe.start.step, recipe.warm_start_step] if recipe.awaits_warm_start(recipe.start.step) else []
        )
        return self.table.history(recipe.start.step, self.last, len(recipe.eval.sets), [*needed, *around_warm_start])


def earlier_stages(lineage: Lineage, table_of: Callable[[Recipe], CurveTable]) -> list[Stage]:
    """Return the recipe that trained the first version of the lineage's recipe, then the one before that, and so on."""
    stages = []
    recipe = lineage.recipe
    while recipe.is_successor and (known := lineage.recipe_of(bytes.fromhex(recipe.parent.origin))):
        origin, _ = known
        table = table_of(origin)
        link = lineage.links.get(recipe.swarm_id)
        shared = _last_shared(table, recipe.start, link.record.ancestors if link else ())
        stages.append(Stage(origin, table, min(recipe.start.step, max(shared, origin.start.step))))
        recipe = origin
    return stages


def _last_shared(table: CurveTable, start: Version, ancestors: Sequence[bytes]) -> int:
    """Return the step up to which a table agrees with a successor. `ancestors` has prefixes of ids, from `start` back."""
    last = start.step
    has_parted = False
    while (row := table.newest(last)) and row.record.version and start.step - row.step < max(1, len(ancestors)):
        age = start.step - row.step
        if row.record.manifest_id.startswith(ancestors[age]) if age else row.record.version.hash == start.hash:
            return row.step if has_parted else start.step
        has_parted |= bool(row.record.manifest_id)
        last = row.step - 1
    if has_parted:
        return 0
    newest = table.newest(ALL_STEPS)
    # A node that left long before may have ended on a fork, so peers supply its last steps.
    return milestone_before(newest.step) if ancestors and newest and newest.step < start.step else start.step


class RunCurves:
    """`stages` has the newest first. All methods read the disk, and raise StoreError."""

    def __init__(self, stages: Sequence[Stage], lineage: Lineage) -> None:
        self.stages = stages
        self.lineage = lineage

    def at(self, steps: Iterable[int]) -> list[CurveRow]:
        """Return the known rows of these steps. A successor's first version has the score that the successor gave it."""
        steps = list(steps)
        rows: dict[int, CurveRow] = {}
        for stage in self.stages:
            for row in stage.table.at(step for step in steps if step <= stage.last):
                later = rows.get(row.step, row)
                trained = later if later.source else row
                scored = later if later.score_source else row
                record = trained.record.with_score_of(scored.record)
                rows[row.step] = replace(trained, record=record, score_source=scored.score_source)
        return [rows[step] for step in sorted(rows)]

    def all(self) -> Iterator[CurveRow]:
        for first in range(0, self.stages[0].last + 1, BATCH_ROWS):
            yield from self.at(range(first, first + BATCH_ROWS))

    def sample(self, most: int) -> list[CurveRow]:
        """Return about `most` evenly spread rows, and half as many with scores, among which are the highest."""
        last = self.stages[0].last
        steps = {last, *spread_steps(1, last, most)}
        for stage in self.stages:
            for source in (Source.REPORTED, Source.UNSURE, Source.VERIFIED):
                steps |= stage.table.scored_steps(0, stage.last, most // 2, source)
        return self.at(steps)

    def figures(self, rows: Iterable[CurveRow]) -> curves.Rows:
        """Return the plotted values by step. The sample in a successor's record stands in for rows that no peer has."""
        return curves.merged(
            [curves.inherited(self.lineage), {row.step: curves.figures_of(row.record) for row in rows}]
        )

    def gaps(self) -> list[range]:
        """Return the steps that peers should be asked for."""
        gaps = [range(1, self.stages[0].last + 1)]
        for stage in self.stages:
            within = (stage.table.gaps(gap.start, min(gap.stop - 1, stage.last)) for gap in gaps)
            beyond = (range(max(gap.start, stage.last + 1), gap.stop) for gap in gaps)
            gaps = [*(gap for found in within for gap in found), *filter(None, beyond)]
        return gaps
