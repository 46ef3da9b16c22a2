"""Tracks which versions are due for evaluation, and compares this node's scores with those that the leader publishes.

A version is suspect if a learner's published score differs from the one measured here, or if it scores less than half of
the best version here, on the held-out prompts or on training prompts that only this node knows. Each node samples its own
completions, so small differences are noise.

A score that a learner only relays from other nodes never makes its versions suspect. A false score is blamed on its
publisher, not on the version's author. A learner's last version is always due, so that it can't hand bad weights to the
next leader unnoticed. The scores of a learner whose judge differs are not compared, but its versions can still collapse.
"""

import heapq
import math
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from p2prl.records import Hash, Version
from p2prl.runtime.bounded import BoundedDict
from p2prl.step_records import REWARD_REACH, UNIT_RANGE

MAX_STANDARD_ERRORS = 3.0  # standard errors that two scores may differ by
SLACK = 0.05  # extra tolerance, since a standard error from few prompts is itself noisy
REMEMBERED = 8  # versions in each table
CROSS_CHECK_EVERY = 2  # The other learners check one in this many of the evaluated versions.


class Due(Enum):
    """Of each of these kinds, only the newest version waits for its evaluation."""

    PERIODIC = auto()
    EXTRA = auto()  # a former leader's last version, or one that was postponed
    WARM_START = auto()


class Measurement(NamedTuple):
    """Mean reward on held-out prompts under the version of `step`, with its standard error."""

    reward: float
    error: float
    step: int


class Head(NamedTuple):
    """A version that was, or is, the newest one, with the id of its signed record and the learner that trained it."""

    manifest_id: Hash
    version: Version
    learner: str


class Scored(NamedTuple):
    head: Head
    reward: float
    has_collapsed: bool = False
    is_hidden: bool = False  # The leader's own scores don't show what is wrong with this version.


class Scores:
    """Every `every`th version is due; 0: none."""

    def __init__(self, every: int, num_prompts: int = 1, start: int = 0, end: int = 0, warm_start: int = 0) -> None:
        """`start` is the step of the chain's base, and `end` that of the recipe's last version. Both are due as well.

        So is the version of a `warm_start`, and no later one replaces it.
        """
        self._warm_start = warm_start
        self._ends = (start, end)
        self.every = every
        # The largest standard error of a mean of rewards in [0, 1].
        self._max_error = 0.5 / math.sqrt(max(1, num_prompts))
        self._due: dict[Due, Head] = {}
        self.is_scored_here = False  # whether this node scores versions now
        self.is_disputed = False  # whether any validator suspects the newest versions
        self.preferred: Version | None = None  # meanwhile, the newest one that such a validator has confirmed
        self.on_move: Callable[[Version], None] = lambda version: None
        self.has_other_judge: Callable[[str], bool] = lambda learner: False
        self.trusts_level: Callable[[], bool] = lambda: True  # Under a ranking, a score falls as the model improves.
        self.agreed: Scored | None = None  # the newest version whose published score was confirmed here
        self.suspects: tuple[Scored, ...] = ()  # consecutive suspect versions
        self._measured = BoundedDict[int, tuple[Head, Measurement]](REMEMBERED)
        self._best = -math.inf  # the highest reward measured here
        self._private = BoundedDict[int, Measurement](REMEMBERED)  # on this node's own prompts, by step
        self._best_private = -math.inf
        self._lows: list[float] = []  # the two lowest of the evaluations' lowest rewards, in a swarm with reward code
        self._highs: list[float] = []
        self._published = BoundedDict[int, tuple[Measurement, str]](REMEMBERED)

    @property
    def kept(self) -> tuple[Hash, ...]:
        """Hashes of the weights to keep: those that due evaluations need, and the preferred version's."""
        due = [head.version for kind, head in self._due.items() if self.is_scored_here or kind is Due.EXTRA]
        return tuple(version.hash for version in filter(None, (*due, self.preferred)))

    def take_due(self) -> Head | None:
        """Pop the oldest version that is due."""
        first = min(self._due, key=lambda kind: self._due[kind].version.step, default=None)
        return None if first is None else self._due.pop(first)

    def postpone(self) -> None:
        """Keep the due version of the periodic schedule from being replaced by the next one."""
        if Due.PERIODIC in self._due:
            self._due[Due.EXTRA] = self._due.pop(Due.PERIODIC)

    def repeat(self, head: Head) -> None:
        """Make a version of the periodic schedule due again."""
        is_warm_start = 0 < head.version.step == self._warm_start
        self._due[Due.WARM_START if is_warm_start else Due.PERIODIC] = head

    def end_at(self, step: int) -> None:
        """Take the step of the run's last version, which comes earlier where grown batches have used up its rows."""
        self._ends = (self._ends[0], step)

    def is_last(self, version: Version) -> bool:
        """Whether a version is off the periodic schedule, so that it can only be due as a former leader's last one."""
        return bool(version.step % self.every) and version.step not in (*self._ends, self._warm_start)

    def needs_cross_check(self, version: Version) -> bool:
        """Whether a learner should score this version: half of those that are due, and all while any is suspect."""
        return version.step // self.every % CROSS_CHECK_EVERY == 0 or self.is_disputed or bool(self.suspects)

    def moved(self, head: Head, parent: Head | None = None) -> None:
        """Update the schedule for a new version of the head's chain. The same versions are due on all nodes."""
        if self.every and parent and parent.learner not in ("", head.learner) and self.is_last(parent.version):
            self._due[Due.EXTRA] = parent
        if self.every and not self.is_last(head.version):
            self.repeat(head)
        if self.every:
            self.on_move(head.version)

    def published(self, evaluation: Measurement, learner: str = "") -> None:
        """Record a score from a manifest. `learner` claims to have measured it; "" if it was relayed from other nodes."""
        self._published[evaluation.step] = (evaluation, learner)
        self._compare(evaluation.step)

    def observe_range(self, low: float, high: float) -> None:
        """Widen the range that rewards are normalised by.

        It is measured here: a leader could claim one that hides anything.
        """
        self._lows = heapq.nsmallest(2, [*self._lows, low])
        self._highs = heapq.nlargest(2, [*self._highs, high])

    def _reward_range(self) -> tuple[float, float]:
        """Return the range of all observed rewards, without an outlier that only one evaluation had."""
        if not self._lows:
            return UNIT_RANGE
        reach = REWARD_REACH * (self._highs[-1] - self._lows[-1])
        low, high = (
            bounds[-1] if 0 < reach < abs(bounds[0] - bounds[-1]) else bounds[0] for bounds in (self._lows, self._highs)
        )
        return low, high

    def _assured(self, evaluation: Measurement) -> float:
        """Return a score to hold later ones against. An outlier raises the mean and its standard error alike."""
        return evaluation.reward - (evaluation.error if self._lows else 0.0)

    def _scaled(self, evaluation: Measurement) -> Measurement:
        low, high = self._reward_range()
        width = high - low or max(1.0, abs(low))
        return evaluation._replace(reward=(evaluation.reward - low) / width, error=evaluation.error / width)

    def measured(self, head: Head, evaluation: Measurement, private: Measurement | None = None) -> None:
        """Record this node's scores of another learner's version, on the held-out prompts and on its private ones."""
        if evaluation.step < self._warm_start:
            return  # Poor demonstrations may lower the score, which is no fault of the leader.
        if private is not None:
            self._private[private.step] = private
            self._best_private = max(self._best_private, self._assured(private))
        self._measured[evaluation.step] = (head, evaluation)
        self._best = max(self._best, self._assured(evaluation))
        self._compare(evaluation.step)

    def excuse(self, learner: str) -> None:
        """Drop the suspicions that a difference of this learner's judge explains."""
        self.suspects = tuple(each for each in self.suspects if each.has_collapsed or each.head.learner != learner)

    def forget(self) -> None:
        """Reset the history after a rollback, since the older version may score lower."""
        self.suspects = ()
        self._best = -math.inf
        self._best_private = -math.inf
        self._private.clear()
        self._measured.clear()
        self._published.clear()

    def forget_after(self, fork_step: int) -> None:
        """Drop the scores of a lost branch, so that they are not compared with those of other weights."""
        for table in (self._private, self._measured, self._published):
            for step in [step for step in table if step > fork_step]:
                del table[step]

    def _has_collapsed(self, evaluation: Measurement, best_reward: float) -> bool:
        """Whether a score is below half of the best one, by more than chance."""
        scaled = self._scaled(evaluation)
        best = self._scaled(evaluation._replace(reward=best_reward))
        return self.trusts_level() and scaled.reward + MAX_STANDARD_ERRORS * scaled.error + SLACK < best.reward / 2

    def has_surely_collapsed(self, evaluation: Measurement, unscored: float, private: Measurement | None) -> bool:
        """Whether a version has collapsed, even if its share of unscored completions were as good as the best version's."""
        hopeful = evaluation.reward + unscored * max(0.0, self._best - evaluation.reward)
        on_private = private is not None and self._has_collapsed(private, self._best_private)
        return on_private or self._has_collapsed(evaluation._replace(reward=hopeful), self._best)

    def _compare(self, step: int) -> None:
        if step not in self._measured:
            return
        (head, ours) = self._measured[step]
        (theirs, learner) = self._published.get(step, (None, ""))
        scaled = self._scaled(ours)
        differs = False
        if theirs is not None and not self.has_other_judge(learner or head.learner):
            claimed = self._scaled(theirs)
            differs = differ(scaled, claimed._replace(error=min(claimed.error, self._max_error)))
        private = self._private.get(step)
        if private is not None and self._has_collapsed(private, self._best_private):
            ours = private
        has_collapsed = ours is private or self._has_collapsed(ours, self._best)
        if (differs and learner) or has_collapsed:
            is_false = differs and bool(learner)
            is_hidden = is_false or not self._has_collapsed(self._measured[step][1], self._best)
            scored = Scored(head._replace(learner=learner) if is_false else head, ours.reward, has_collapsed, is_hidden)
            if scored.head in (each.head for each in self.suspects):  # Its published score has arrived.
                self.suspects = tuple(scored if each.head == scored.head else each for each in self.suspects)
            else:
                self.suspects = (*self.suspects, scored)[-REMEMBERED:]
        elif theirs is not None and not differs:
            self.agreed = Scored(head, ours.reward)
            self.suspects = ()


def differ(one: Measurement, other: Measurement) -> bool:
    """Whether two scores of one version differ by more than chance."""
    return not abs(one.reward - other.reward) <= MAX_STANDARD_ERRORS * math.hypot(one.error, other.error) + SLACK
