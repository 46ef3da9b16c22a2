"""Summarise a home's runs side by side, for `p2prl runs`, the Python API and the page."""

from contextlib import suppress

from msgspec.structs import replace

from p2prl.core.lineage import differing_settings
from p2prl.core.runs import all_runs
from p2prl.errors import StoreError
from p2prl.evaluation.curves import curves
from p2prl.evaluation.ranking import score_name
from p2prl.node.report import findings_of
from p2prl.node.storage.stored_versions import StoredVersions, versions_of
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import RunRow

COMPARED = ("t", "reward", "eval_reward", "eval_error")


def run_rows(home: Home) -> list[RunRow]:
    """Return a row for each run, the latest first. Blocks: not for the event loop."""
    runs = all_runs(home)
    rows = []
    for run, settings in zip(runs, differing_settings([run.recipe for run in runs]), strict=True):
        row = RunRow(name=run.recipe.name, id=run.id, measure=score_name(run.recipe), settings=settings)
        try:
            rows.append(_with_results(row, versions_of(home, *run)))
        except StoreError as error:  # one damaged run must not hide the others
            rows.append(replace(row, problem=str(error)))
    return rows


def _with_results(row: RunRow, versions: StoredVersions) -> RunRow:
    scores, _ = versions.ranked()
    if scores:
        row = replace(row, last_step=scores[-1].step, last_score=scores[-1].reward)
    with suppress(StoreError):  # no version here has a score
        best_step, best_score = versions.best()
        row = replace(row, best_step=best_step, best_score=best_score)
    columns = curves.columns(versions.curves(most=curves.MAX_ROWS // 2))
    return replace(
        row,
        step=versions.head.step,
        is_finished=versions.is_finished,
        findings=findings_of(versions),
        curve={name: columns[name] for name in COMPARED if name in columns},
    )
