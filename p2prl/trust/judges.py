"""Which other learners' reward code pays what this node's does. No I/O.

All learners run the same code, but what it calls may differ: the model behind a judge, a key, a service. A judge need not
be deterministic, so the test asks whether one of two pays more for the same completions far more often than the other.
"""

import math
from collections.abc import Sequence

MIN_STANDARD_ERRORS = 3.5  # equal judges exceed this in one of 2,000 comparisons at most
TOLERANCE = 0.02  # of the rewards' range; smaller differences are ties


def disagree(ours: Sequence[float], theirs: Sequence[float]) -> bool:
    """Apply a sign test to the mean rewards that two judges gave the same groups."""
    tolerance = TOLERANCE * (max(*ours, *theirs) - min(*ours, *theirs))
    signs = [
        math.copysign(1, own - other) for own, other in zip(ours, theirs, strict=True) if abs(own - other) > tolerance
    ]
    return abs(sum(signs)) > MIN_STANDARD_ERRORS * math.sqrt(len(signs))


class Judges:
    """The last result for each learner. One that was never compared neither agrees nor differs."""

    def __init__(self) -> None:
        self._differs: dict[str, bool] = {}

    def record(self, learner: str, *, differs: bool) -> None:
        self._differs[learner] = differs

    def differs(self, learner: str) -> bool:
        return self._differs.get(learner, False)

    def agrees(self, learner: str) -> bool:
        return not self._differs.get(learner, True)
