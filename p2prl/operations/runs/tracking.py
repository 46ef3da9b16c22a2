"""Decide what an experiment tracker gets of a run: the numbers of its curves, each once and at its own step.

Scores and the steps of an absence arrive after later steps, and a run that goes back trains steps again. So the tracker's
last step does not tell what it lacks, and a ledger has the scores and the times of the steps that were sent.
"""

import heapq
from collections.abc import Iterator, Mapping
from contextlib import suppress
from operator import itemgetter
from pathlib import Path

import msgspec

from p2prl.errors import StoreError
from p2prl.evaluation.curves import curves
from p2prl.evaluation.curves.curve_table import ALL_STEPS
from p2prl.evaluation.curves.run_curves import RunCurves, Stage
from p2prl.node.storage.stored_versions import stored_curves, versions_of
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

TIME = "train/at"
Values = Mapping[str, float]


class NewRows:
    """Reads a run's rows for a tracker: at first all of them, and then those that have been written since."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._run: RunCurves | None = None
        self._last_change = 0
        self.last_step = 0

    @property
    def is_incremental(self) -> bool:
        """A home that an older release wrote is read whole each time."""
        return self._run is not None

    def read(self, recipe: Recipe) -> Iterator[tuple[int, Values]]:
        """Yield steps with all their metrics, prefixed with `train/` or `eval/`."""
        table = stored_curves(self._home, recipe.swarm_id)
        since = self._last_change
        self._last_change = table.last_change() if table else 0
        if table and self._run and self._run.stages[0].table.swarm == table.swarm:
            steps = table.changed_steps(since)
            newest = table.newest(ALL_STEPS)
            self.last_step = newest.step if newest else recipe.start.step
            run = RunCurves([Stage(recipe, table, ALL_STEPS), *self._run.stages[1:]], self._run.lineage)
            rows = ((row.step, _values(row.record)) for row in run.at(steps))
        else:
            run = versions_of(self._home, recipe, "").run_curves
            self._run = run if table else None
            self.last_step = run.stages[0].last
            sampled = curves.inherited(run.lineage)
            for row in run.at(sampled):
                del sampled[row.step]
            stored = ((row.step, _values(row.record)) for row in run.all())
            rows = heapq.merge(sampled.items(), stored, key=itemgetter(0))
        for step, values in rows:
            yield step, {_tag(name): value for name, value in values.items()}


def _values(record: curves.StepRecord) -> Values:
    figures = curves.figures_of(record)
    trained = {name: value for name, value in record.metrics.items() if not name.startswith(curves.SCORE_PREFIX)}
    return trained | (record.score if "eval_reward" in figures else {}) | figures


def _tag(name: str) -> str:
    return f"eval/{name.removeprefix('eval_')}" if name.startswith("eval_") else f"train/{name}"


class Ledger:
    """What a tracker has got. `last_step` is the tracker's own account, and later steps have not arrived there."""

    def __init__(self, file: Path, last_step: int) -> None:
        self._file = file
        self._sent: dict[int, dict[str, float]] = {}
        with suppress(OSError, msgspec.DecodeError):
            saved = msgspec.msgpack.decode(file.read_bytes(), type=dict[int, dict[str, float]])
            self._sent = {step: marks for step, marks in saved.items() if step <= last_step}
        # The tracker has these steps, but their entries in the ledger are lost.
        self._unrecorded = range(max(self._sent, default=-1) + 1, last_step + 1)

    def unsent(self, step: int, values: Values) -> dict[str, float]:
        marks = _marks(values)
        assumed = {TIME: marks.get(TIME)} if step in self._unrecorded else {}
        sent = self._sent.get(step, assumed)
        return {tag: value for tag, value in values.items() if sent.get(_key(tag)) != marks.get(_key(tag))}

    def note(self, step: int, values: Values) -> None:
        self._sent[step] = _marks(values)

    def save(self) -> None:
        with suppress(StoreError):  # at worst, scores are sent twice
            replace_file(self._file, msgspec.msgpack.encode(self._sent))


def _key(tag: str) -> str:
    """A step's training metrics change only if it is trained again, and then its time does too."""
    return tag if tag.startswith("eval/") else TIME


def _marks(values: Values) -> dict[str, float]:
    return {tag: value for tag, value in values.items() if tag == _key(tag)}
