"""The record of a step, and the training curves that are plotted from such records. Pure.

The dashboard, the public page, the Python API and the model card all use these, so that their figures agree. A run can
continue under a changed recipe, a successor. The lineage is the first recipe with all its successors.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from p2prl.core.lineage import Lineage
from p2prl.evaluation.results import JUDGED_FROM, MAX_VALUE, Score, score_in
from p2prl.records import MAX_METRICS, Count, EncodedDetails, Hash, Manifest, Name, Version, Wire
from p2prl.step_records import FUNCTION_EVAL, FUNCTION_REWARD
from p2prl.telemetry.figures import STEP_METRICS
from p2prl.telemetry.status import Change, finite
from p2prl.versions.chain.credit import step_row

MAX_ROWS = 256
MAX_SETS = 4  # extra test sets in a recipe
Rows = dict[int, dict[str, float]]  # values by step and name
Columns = dict[str, list[float | None]]  # one value for each step of the column "t"
Metrics = Annotated[dict[Name, float], Meta(max_length=3 * MAX_METRICS)]
SCORE_PREFIX = "eval_"


class StepRecord(Wire, frozen=True):
    """What remains of a version once its manifest is pruned. `score` has the metrics of its own evaluation, if any."""

    step: Count
    version: Version | None = None
    manifest_id: Annotated[bytes, Meta(max_length=32)] = b""
    metrics: Metrics = {}
    score: Metrics = {}
    details: EncodedDetails = b""

    def with_score_of(self, other: StepRecord) -> StepRecord:
        return replace(self, score=other.score, details=other.details)


def record_of(manifest_id: Hash, manifest: Manifest) -> StepRecord:
    row = step_row(manifest)
    metrics = {
        name: value for name, value in row.metrics.items() if name == JUDGED_FROM or not name.startswith(SCORE_PREFIX)
    }
    metrics |= {"at": row.at, "groups": float(row.num_groups)}
    if row.reward_mean is not None:
        metrics["reward"] = row.reward_mean
    return StepRecord(row.step, manifest.version, manifest_id, finite(metrics))


def reported_score(manifest: Manifest) -> dict[str, float]:
    """Return the metrics in which a manifest reports the evaluation of an earlier version."""
    return bounded({name: value for name, value in manifest.metrics.items() if name.startswith(SCORE_PREFIX)})


def bounded(metrics: Mapping[str, float]) -> dict[str, float]:
    """Leave out a peer's values that can't be computed with."""
    return {name: value for name, value in metrics.items() if abs(value) <= MAX_VALUE}


def figures_of(record: StepRecord) -> dict[str, float]:
    """Return the plotted values of a step."""
    metrics = record.metrics
    values = {name: metrics[metric] for name, metric in STEP_METRICS.items() if metric in metrics}
    values |= {name: value for name, value in metrics.items() if name.startswith(FUNCTION_REWARD)}
    values |= {name: metrics[name] for name in ("at", "reward") if name in metrics}
    if "equal_reward_groups" in metrics and metrics.get("groups", 0) >= 1:
        values["no_signal_fraction"] = metrics["equal_reward_groups"] / metrics["groups"]
    if record.score and (score := score_in(record.score, MAX_SETS)):
        values |= _score_figures(score)
    if "eval_average" in record.score:
        values["eval_average"] = record.score["eval_average"]
    return values


def _score_figures(score: Score) -> dict[str, float]:
    """Of an evaluation that lost most of its completions, only that share is given."""
    values = {"eval_unscored": score.unscored} if score.unscored else {}
    if score.is_reliable():
        values["eval_reward"] = score.reward
        values |= {"eval_error": score.error} if score.error else {}
        values |= {FUNCTION_EVAL + name: mean for name, mean in score.functions.items()}
        values |= {f"eval_set_{number}": reward for number, reward in enumerate(score.sets, 1) if reward is not None}
    return values


def merged(parts: Iterable[Rows]) -> Rows:
    """Join rows in the order of their steps. Later parts win."""
    rows: Rows = {}
    for part in parts:
        for step, values in part.items():
            rows[step] = rows.get(step, {}) | values
    return dict(sorted(rows.items()))


def thinned(rows: Rows, max_rows: int = MAX_ROWS) -> Rows:
    """Keep the first and last row, and at most `max_rows` evenly spread ones, half of them with an evaluation."""
    if len(rows) <= max_rows:
        return rows
    width = max(rows) // (max_rows // 2) + 1
    spread = {(step // width, "eval_reward" in values): step for step, values in rows.items()}
    kept = {min(rows), *spread.values()}
    return {step: values for step, values in rows.items() if step in kept}


def columns(rows: Rows) -> Columns:
    names = dict.fromkeys(name for values in rows.values() for name in values)
    return {"t": [*rows], **{name: [values.get(name) for values in rows.values()] for name in names}}


def inherited(lineage: Lineage) -> Rows:
    """Return the curves up to the version that the lineage's recipe starts from, as its signer recorded them."""
    link = lineage.links.get(lineage.recipe.swarm_id)
    if link is None:
        return {}
    rows: Rows = {step: {} for step in link.record.steps if step <= link.recipe.start.step}
    for name, column in link.curves().items():
        for step, value in zip(link.record.steps, column, strict=False):
            if step in rows and value is not None and math.isfinite(value) and name != "t":
                rows[step][name] = value
    return rows


def recipe_changes(lineage: Lineage) -> tuple[Change, ...]:
    """Return each change of recipe that led to the lineage's recipe, the oldest first."""
    return tuple(
        Change(
            step=link.recipe.start.step, recipe=link.recipe.name, swarm=link.swarm.hex(), settings=tuple(link.changes)
        )
        for link in lineage.path_to(lineage.recipe.swarm_id)
    )
