"""Training curves by step, from the metrics in manifests.

The dashboard, the public page, the Python API and the model card all read these, so that their figures agree. A run can
continue under a changed recipe, a successor, whose record carries the earlier curves. The lineage is the first recipe with
all its successors.
"""

import math
from collections.abc import Iterable, Mapping

from p2prl.core.lineage import Lineage
from p2prl.evaluation.results import Evaluations, Score
from p2prl.records import Manifest
from p2prl.step_records import FUNCTION_EVAL, FUNCTION_REWARD
from p2prl.telemetry.figures import STEP_METRICS
from p2prl.telemetry.status import Change, finite
from p2prl.versions.chain.credit import step_row

MAX_ROWS = 256
MAX_SETS = 4  # extra test sets in a recipe
Rows = dict[int, dict[str, float]]  # values by step and name
Columns = dict[str, list[float | None]]  # one value for each step of the column "t"


def rows_of(manifest: Manifest) -> Rows:
    """Return the values of a version's step, and the held-out rewards that it reports for earlier steps."""
    row = step_row(manifest)
    metrics = row.metrics
    values = {name: metrics[metric] for name, metric in STEP_METRICS.items() if metric in metrics}
    values |= {name: value for name, value in metrics.items() if name.startswith(FUNCTION_REWARD)}
    values["at"] = row.at
    if row.reward_mean is not None:
        values["reward"] = row.reward_mean
    if "equal_reward_groups" in metrics and row.num_groups:
        values["no_signal_fraction"] = metrics["equal_reward_groups"] / row.num_groups
    evaluations = Evaluations(MAX_SETS)
    evaluations.read(metrics)
    return merged([{row.step: finite(values)}, held_out(evaluations, row.step)])


def held_out(evaluations: Evaluations, head: int, start: int | None = None) -> Rows:
    """Return the newest evaluation up to the step `head`, and with `start` that of the chain's base."""
    scores = {} if start is None or evaluations.base is None else {start: evaluations.base}
    if (newest := evaluations.newest) and 0 <= newest.step <= head:
        scores[newest.step] = newest.score
    rows = score_rows(scores)
    if newest and newest.step in rows and evaluations.average is not None:
        rows[newest.step]["eval_average"] = evaluations.average
    return rows


def score_rows(scores: Mapping[int, Score]) -> Rows:
    """Return the values of evaluations by step. Of one that lost most of its completions, only that share is given."""
    rows: Rows = {}
    for step, score in scores.items():
        rows[step] = {"eval_unscored": score.unscored} if score.unscored else {}
        if not score.is_reliable():
            continue
        rows[step]["eval_reward"] = score.reward
        rows[step] |= {"eval_error": score.error} if score.error else {}
        rows[step] |= {FUNCTION_EVAL + name: mean for name, mean in score.functions.items()}
        rows[step] |= {
            f"eval_set_{number}": reward for number, reward in enumerate(score.sets, 1) if reward is not None
        }
    return rows


def merged(parts: Iterable[Rows]) -> Rows:
    """Join rows in the order of their steps. Later parts win: later versions know the scores of more nodes."""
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
