"""Tell a volunteer how much better the model has become since they joined, and show it on one prompt.

The measure is the reward on held-out prompts. The score at joining is saved for the whole run. It is replaced when later
scores can't be compared with it: after a change of the task or the judge, or a rollback to before it. It is also replaced
after a warm start, to whose gain no volunteer has contributed.
"""

import contextlib
from collections.abc import Callable, Sequence

import msgspec

from p2prl.core.context import NodeContext
from p2prl.environments.display import DecodedCompletion, TrainedSample
from p2prl.errors import StoreError
from p2prl.evaluation.levels import Doubt
from p2prl.evaluation.ranking import is_penalty
from p2prl.evaluation.results import Evaluation, Evaluations
from p2prl.leadership.store import Leadership
from p2prl.runtime import codec
from p2prl.runtime.paths import replace_file
from p2prl.telemetry.status import BeforeAndAfter, GivenStatus

MIN_STANDARD_ERRORS = 2.0  # a smaller change may be chance
LONGEST_GAP_S = 3600.0


class Start(msgspec.Struct, frozen=True):
    """The score that later ones are held against. `measure` names the task and the judge that gave it."""

    evaluation: Evaluation
    measure: str
    is_from_joining: bool


class Achievement:
    def __init__(
        self, context: NodeContext, leadership: Leadership, results: Evaluations, doubt: Callable[[], Doubt] = Doubt
    ) -> None:
        recipe = context.recipe
        self._context = context
        self._leadership = leadership
        self._results = results
        self._doubt = doubt
        self._file = context.home.state / f"joined-{recipe.root_id.hex()[:16]}.json"
        task = recipe.model_dump_json(include={"revision", "environment", "reward", "tools"}, exclude_defaults=True)
        self._task = codec.content_hash(task.encode()).hex()[:16]
        try:
            self.start: Start | None = msgspec.json.decode(self._file.read_bytes(), type=Start)
        except OSError, msgspec.DecodeError:
            self.start = None

    @property
    def _measure(self) -> str:
        return f"{self._task} {self._results.judged_from}"

    def _is_comparable(self, start: Start, newest: Evaluation) -> bool:
        spans_warm_start = start.evaluation.step < self._context.recipe.warm_start_step <= newest.step
        return start.measure == self._measure and not spans_warm_start

    def update(self) -> None:
        """Take the newest score as the start, if there is none that it can be compared with."""
        newest = self._results.newest
        step = self._leadership.newest.step
        start = self.start
        if newest is None or not newest.score.is_reliable() or not self._leadership.leader:
            return
        if start is not None and self._is_comparable(start, newest) and start.evaluation.step <= step:
            return
        if step - newest.step <= 2 * self._context.recipe.eval.every:  # a newcomer may still be catching up
            self.start = Start(newest, self._measure, is_from_joining=start is None)
            with contextlib.suppress(StoreError):  # a full disk has a notice of its own
                replace_file(self._file, msgspec.json.encode(self.start))

    def text(self) -> str:
        """Return one sentence without its full stop; "" until a later version has a score whose level can be trusted."""
        start = self.start
        newest = self._results.newest
        if start is None or newest is None or newest.step <= start.evaluation.step:
            return ""
        if not self._is_comparable(start, newest) or not newest.score.is_reliable() or self._doubt():
            return ""
        recipe = self._context.recipe
        best_by = "" if is_penalty(recipe, recipe.eval.best_by) else recipe.eval.best_by
        return describe(start, newest, is_out_of_100=not recipe.has_reward_code, best_by=best_by)


class ProgressLog:
    """Chooses the lines for the node's terminal. The gaps between them double, until there is one an hour."""

    def __init__(self, now: float) -> None:
        self._started_at = now
        self._next_at = now
        self._last = ""

    def next_line(self, given: GivenStatus, now: float) -> str:
        """Return "" unless there is news and the time for it has come."""
        parts = ("your work is used" if given.use == "used" else "", given.achievement)
        line = "; ".join(filter(None, parts))
        if line in ("", self._last) or now < self._next_at:
            return ""
        self._last = line
        self._next_at = now + min(now - self._started_at, LONGEST_GAP_S)
        return line


def describe(start: Start, newest: Evaluation, *, is_out_of_100: bool, best_by: str = "") -> str:
    """`is_out_of_100`: 1 is the highest reward, as with the built-in graders. The function `best_by` decides the verdict."""
    before = start.evaluation.score
    now = newest.score
    since = "since you joined" if start.is_from_joining else f"since version {start.evaluation.step}"
    gain = now.reward - before.reward
    error = max(now.error, before.error)
    if best_by in now.functions and best_by in before.functions:
        gain = now.functions[best_by] - before.functions[best_by]
        error = max(score.function_errors.get(best_by, score.error) for score in (now, before))
    if abs(gain) <= MIN_STANDARD_ERRORS * error:
        change = "has not clearly changed"
    else:
        change = "has improved" if gain > 0 else "has become worse"
    scores = f"{before.reward:.3g} to {now.reward:.3g}"
    if is_out_of_100 and all(0 <= score.reward <= 1 for score in (before, now)):  # a plug-in may have its own scale
        scores = f"{100 * before.reward:.0f} to {100 * now.reward:.0f} out of 100"
    names = [name for name in now.functions if name in before.functions]
    if len(names) > 1:
        scores += (
            f" ({', '.join(f'{name} {before.functions[name]:.3g} to {now.functions[name]:.3g}' for name in names)})"
        )
    return f"{since}, the model {change}: on test tasks that it never trains on, its score went from {scores}"


def most_improved(pairs: Sequence[TrainedSample]) -> BeforeAndAfter | None:
    """Choose from `SampleReader.compare`'s groups, of which each two are an older and a newer version's for one prompt."""
    both = list(zip(pairs[::2], pairs[1::2], strict=True))
    improved = [pair for pair in both if _gain(pair)[0] > 0]
    if not improved:
        return None
    before, after = max(improved, key=_gain)
    old = _weakest(before)
    new = _weakest(after)
    return BeforeAndAfter(
        prompt=after.shown.prompt,
        before=_text_of(old),
        before_step=before.step,
        before_reward=old.reward,
        after=_text_of(new),
        after_step=after.step,
        after_reward=new.reward,
        num_prompts=len(both),
    )


def _gain(pair: tuple[TrainedSample, TrainedSample]) -> tuple[float, float]:
    before, after = pair
    return _weakest(after).reward - _weakest(before).reward, after.reward_mean - before.reward_mean


def _weakest(group: TrainedSample) -> DecodedCompletion:
    return min(group.shown.answers, key=lambda completion: completion.reward)


def _text_of(completion: DecodedCompletion) -> str:
    return completion.readable_text or "\n".join(turn.text for turn in completion.turns if turn.drawn)
