"""The scores of one recipe's versions, and which of them count. Pure."""

from collections.abc import Mapping
from statistics import median

import msgspec

from p2prl.evaluation.results import MOST_LOST, Score


class History(msgspec.Struct, frozen=True):
    scores: dict[int, Score] = {}  # by step
    judged_from: int = 0  # as in `Evaluations`

    @property
    def usually_unscored(self) -> float:
        """The share of completions that evaluations lose anyway, as those of overlong prompts or with None rewards."""
        return _usual_loss(self.reliable(), default=0.0)

    def reliable(self) -> dict[int, Score]:
        """Judge each score by the earlier ones alone: a collapse into short junk may lose fewer completions than ever."""
        accepted: dict[int, Score] = {}
        for step, score in sorted(self.scores.items()):
            if not score.unscored or score.is_reliable(_usual_loss(accepted, default=MOST_LOST)):
                accepted[step] = score
        return accepted

    def up_to(self, last_step: int) -> History:
        """Return the current judge's scores up to a step, in order."""
        steps = sorted(step for step in self.scores if self.judged_from <= step <= last_step)
        return History({step: self.scores[step] for step in steps}, self.judged_from)


def _usual_loss(scores: Mapping[int, Score], default: float) -> float:
    """A score without an error was rebuilt from its reward alone, so its loss is not known."""
    return median([score.unscored for score in scores.values() if score.error or score.unscored] or [default])
