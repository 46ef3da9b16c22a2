"""Scores of versions on held-out prompts: the learner's own, and a cross-check of them.

A version is doubtful if a learner says that it measured something else than this node, or if it scores less than half of what
the best one did here, on the held-out prompts or on training prompts that only this node knows.
Both sample their own completions for the same prompts, so small differences are chance.

What other nodes tell a learner never makes its versions doubtful. To blame for a false score is who published it,
not who made the version. The last version of a learner is due too, so that nobody leaves bad weights to the next one unseen.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from p2prl.records import Hash, Version

ERRORS = 3.0  # standard errors that two scores may differ by
SLACK = 0.05  # and so much more: an error of few prompts is not well known
REMEMBERED = 8
CROSS_CHECK_EVERY = 2  # of the versions that the leader scores


class Measurement(NamedTuple):
    """Mean reward on held-out prompts under the version of `step`, with its standard error."""

    reward: float
    error: float
    step: int


class Head(NamedTuple):
    """A version that was, or is, the head."""

    manifest_id: Hash
    version: Version
    learner: str


class Scored(NamedTuple):
    head: Head
    reward: float


class Scores:
    """Every `every`th version is due; 0: none. The mean weights of `average` versions up to it are scored, too."""

    def __init__(self, every: int, num_prompts: int = 1, average: int = 1, start: int = 0) -> None:
        """`start` is the step of the chain's base, which is due as well."""
        self._start = start
        self._average = average
        self._recent = list[Version]()  # of the chain, that an average will need
        self.every = every
        self._max_error = 0.5 / math.sqrt(max(1, num_prompts))
        self._due: dict[bool, Head] = {}  # the newest one, by whether it is one in `every`
        self.is_scored_here = False  # whether this node scores versions now
        self.is_doubted = False  # whether a learner doubts the newest versions
        self.preferred: Version | None = None  # meanwhile, the newest one on which two learners agree
        self.on_move: Callable[[Version], None] = lambda version: None  # where versions are scored at all
        self.agreed: Scored | None = None
        self.doubtful: tuple[Scored, ...] = ()  # in a row
        self._ours: dict[int, tuple[Head, Measurement]] = {}
        self._best = -math.inf  # reward that was measured here
        self._private: dict[int, Measurement] = {}  # on this node's own prompts, by step
        self._best_private = -math.inf
        self._seen: tuple[float, float] | None = None  # lowest and highest reward of reward code, as measured here
        self._published: dict[int, tuple[Measurement, str]] = {}

    @property
    def kept(self) -> tuple[Hash, ...]:
        """States that are needed to score the versions that are due, and the preferred one."""
        due = [head.version for usual, head in self._due.items() if self.is_scored_here or not usual]
        if self.is_scored_here and self._recent:
            next_step = (self._recent[-1].step // self.every + 1) * self.every
            due += [each for step in (next_step, *(one.step for one in due)) for each in self.to_average(step)]
        return tuple(version.hash for version in filter(None, (*due, self.preferred)))

    def to_average(self, step: int) -> list[Version]:
        """Return the versions whose mean is scored beside that of `step`. Version 0 is none of them."""
        return [each for each in self._recent if max(0, step - self._average) < each.step <= step]

    def take_due(self) -> Head | None:
        """Return the oldest version that is due; it is due no more."""
        first = min(self._due, key=lambda kind: self._due[kind].version.step, default=None)
        return None if first is None else self._due.pop(first)

    def is_last(self, version: Version) -> bool:
        """Whether a version is due, if at all, because its learner made no more: all other learners score it."""
        return bool(version.step % self.every) and version.step != self._start

    def needs_cross_check(self, version: Version) -> bool:
        """Whether the standby should score this version: half of those that are due, and all while there is a doubt."""
        return version.step // self.every % CROSS_CHECK_EVERY == 0 or self.is_doubted or bool(self.doubtful)

    def moved(self, head: Head, parent: Head | None = None) -> None:
        """Take a version of the head's chain; the same ones are due on all nodes."""
        if self.every and self._average > 1 and -head.version.step % self.every < self._average:
            earlier = [each for each in self._recent if each.step < head.version.step]
            self._recent = [*earlier, head.version][-2 * self._average :]
        if self.every and parent and parent.learner not in ("", head.learner) and parent.version.step % self.every:
            self._due[False] = parent
        if self.every and not self.is_last(head.version):
            self._due[True] = head
        if self.every:
            self.on_move(head.version)

    def published(self, evaluation: Measurement, learner: str = "") -> None:
        """Take the score that `learner` publishes as its own, or "" for one that it has from other nodes."""
        _put(self._published, evaluation.step, (evaluation, learner))
        self._compare(evaluation.step)

    def saw(self, low: float, high: float) -> None:
        """Widen the range that counts as 0 to 1. It is our own, since a leader could state one that hides anything."""
        before = self._seen or (low, high)
        self._seen = min(low, before[0]), max(high, before[1])

    def _scaled(self, evaluation: Measurement) -> Measurement:
        low, high = self._seen or (0.0, 1.0)
        width = high - low or max(1.0, abs(low))
        return evaluation._replace(reward=(evaluation.reward - low) / width, error=evaluation.error / width)

    def measured(self, head: Head, evaluation: Measurement, private: Measurement | None = None) -> None:
        """Take a score of another learner's version that was measured here, and that on our own prompts."""
        if private is not None:
            _put(self._private, private.step, private)
            self._best_private = max(self._best_private, private.reward)
        _put(self._ours, evaluation.step, (head, evaluation))
        self._best = max(self._best, evaluation.reward)
        self._compare(evaluation.step)

    def forget(self) -> None:
        """Begin anew, where the training went back to an older version, which may do worse."""
        self.doubtful = ()
        self._best = -math.inf
        self._best_private = -math.inf
        self._private.clear()
        self._ours.clear()
        self._published.clear()

    def _has_collapsed(self, evaluation: Measurement, best_reward: float) -> bool:
        """Whether a score is below half of the best one, by more than chance."""
        scaled = self._scaled(evaluation)
        best = self._scaled(evaluation._replace(reward=best_reward))
        return scaled.reward + ERRORS * scaled.error + SLACK < best.reward / 2

    def _compare(self, step: int) -> None:
        if step not in self._ours:
            return
        (head, ours) = self._ours[step]
        (theirs, learner) = self._published.get(step, (None, ""))
        scaled = self._scaled(ours)
        differs = False
        if theirs is not None:
            claimed = self._scaled(theirs)
            differs = differ(scaled, claimed._replace(error=min(claimed.error, self._max_error)))
        private = self._private.get(step)
        if private is not None and self._has_collapsed(private, self._best_private):
            ours = private
        if (differs and learner) or ours is private or self._has_collapsed(ours, self._best):
            scored = Scored(head._replace(learner=learner) if differs and learner else head, ours.reward)
            if scored not in self.doubtful:
                self.doubtful = (*self.doubtful, scored)[-REMEMBERED:]
        elif theirs is not None and not differs:
            self.agreed = Scored(head, ours.reward)
            self.doubtful = ()


def differ(one: Measurement, other: Measurement) -> bool:
    """Whether two scores of one version differ by more than chance."""
    return not abs(one.reward - other.reward) <= ERRORS * math.hypot(one.error, other.error) + SLACK


def _put(table: dict, step: int, value: object) -> None:
    table.pop(step, None)
    table[step] = value
    if len(table) > REMEMBERED:
        del table[next(iter(table))]
