"""Return the row of a version for the page's table of steps, and who computed its gradient."""

import itertools
from collections import Counter
from collections.abc import Iterable

from p2prl.records import Hash, Manifest
from p2prl.status import StepRow, finite
from p2prl.step_records import LearnerRow

RECENT_VERSIONS = 32  # that a learner's work is counted over
MAX_LEARNERS = 32


def step_row(manifest: Manifest) -> StepRow:
    answers, metrics = sum(manifest.group_answers), finite(manifest.metrics)
    total = sum(r * n for r, n in zip(manifest.group_rewards, manifest.group_answers, strict=True))
    return StepRow(
        step=manifest.version.step,
        version=str(manifest.version),
        term=manifest.version.term,
        learner=manifest.learner,
        reward_mean=total / answers if answers else None,
        num_groups=len(manifest.group_ids),
        at=manifest.published_at,
        wall_s=metrics.get("wall_s", 0.0),
        metrics=metrics,
        learners=groups_by_learner(manifest),
    )


def learner_rows(history: Iterable[tuple[Hash, Manifest]]) -> dict[str, LearnerRow]:
    """Return the work of each learner in the last versions, the largest share first."""
    recent = [manifest for _, manifest in itertools.islice(history, RECENT_VERSIONS)]
    groups, rows = sum(map(groups_by_learner, recent), Counter[str]()), {}
    for peer, num in groups.most_common(MAX_LEARNERS):
        parts = [part for manifest in recent for part in manifest.parts if part.member == peer]
        speed = next((part.speed for part in parts if part.speed), 0)
        rows[peer] = LearnerRow(num, num / groups.total(), speed, len(parts), sum(part.checked for part in parts))
    return rows


def groups_by_learner(manifest: Manifest) -> Counter[str]:
    """Return how many of a version's groups each learner computed the gradient of."""
    found = Counter({manifest.learner: 0 if manifest.parts else len(manifest.group_ids)})
    for part in manifest.parts:
        found[part.member] += part.num_groups
    return found
