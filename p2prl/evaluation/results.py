"""The scores of versions on held-out prompts, measured by several nodes.

A set is an extra test set of the recipe. The leader publishes the results as metrics in manifests.

A node has one score for a version. The median counts, so that one false score among three changes little. A set
that no node could evaluate has no score. Numbers of other learners may be anything, and are dropped unless they are finite.
"""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

import msgspec

from p2prl.evaluation.details import NO_DETAILS, Details, decoded_details
from p2prl.records import MAX_REWARD_FUNCTIONS, Manifest
from p2prl.step_records import FUNCTION_EVAL

MAX_NODES = 16  # whose scores are kept
JUDGED_FROM = "eval_judged_from"  # a metric: scores of earlier steps are another judge's
FUNCTION_ERROR = "eval_error/"  # the prefix of a metric: the standard error of one reward function
MANY_LOST = 0.1  # of the completions, beyond those that a recipe usually loses; the evaluation is then repeated
MIN_SCORED = 0.8  # of the completions that usually get a reward, for a score to count
MOST_LOST = 0.9
MAX_VALUE = 1e18


class Score(msgspec.Struct, frozen=True):
    """A node's mean reward on the recipe's own task, and on each of its sets; None: it could not be evaluated."""

    reward: float
    error: float = 0.0  # standard error of `reward`
    sets: tuple[float | None, ...] = ()
    unscored: float = 0.0  # the share of completions that got no reward, and that `reward` leaves out
    functions: dict[str, float] = {}  # the mean of each reward function, before its weight
    # Nodes share only the error of `eval.best_by`, since a manifest's room is limited.
    function_errors: dict[str, float] = {}
    details: Details = NO_DETAILS

    def is_reliable(self, usually_unscored: float = MOST_LOST) -> bool:
        """Whether enough completions got a reward. Those that survive an outage are often the short and correct ones."""
        return self.unscored < MOST_LOST and 1 - self.unscored >= MIN_SCORED * (1 - usually_unscored)


class Evaluation(msgspec.Struct, frozen=True):
    step: int
    score: Score
    num_nodes: int = 1
    spread: float = 0.0  # between the highest and the lowest reward that a node measured


class Evaluations:
    """`base`: the score of the version at step `start`, before any training under this recipe, if it is known."""

    def __init__(self, num_sets: int, start: int = 0, me: str = "") -> None:
        self._me = me
        self._start = start
        self.num_sets = num_sets
        self.usually_unscored = 0.0  # as in `History`
        self.newest: Evaluation | None = None
        self.base: Score | None = None
        self.judged_from = 0
        self._scores: dict[str, Score] = {}  # of the newest version, by node

    def forget_newest(self) -> None:
        self.newest = None
        self._scores = {}

    def change_judge(self, step: int) -> None:
        """Begin anew at `step`, since earlier scores can't be compared with those to come."""
        if step != self.judged_from:
            self.judged_from = step
            self.base = None
            self.forget_newest()

    def take(self, peer: str, step: int, score: Score, head: int) -> None:
        """Count a node's score, unless a later version has one. Scores beyond `head`, the newest step, were rolled back."""
        if step < self.judged_from:
            return
        is_base = step == self._start and score.is_reliable()
        if is_base and self.base is None and len(score.sets) == self.num_sets:  # however late it comes
            self.base = score
        newest = -1 if self.newest is None else self.newest.step
        if step < newest <= head or len(score.sets) != self.num_sets:
            return
        if step != newest:
            self._scores = {}
        if peer not in self._scores and len(self._scores) == MAX_NODES:
            return
        self._scores[peer] = score
        reported = list(self._scores.values())
        scores = [each for each in reported if each.is_reliable(self.usually_unscored)] or reported
        rewards = [node_score.reward for node_score in scores]
        sets = (
            [reward for reward in column if reward is not None]
            for column in zip(*(node_score.sets for node_score in scores), strict=True)
        )
        medians = tuple(median(column) if column else None for column in sets)
        own = [each for each in scores if each is self._scores.get(self._me)]
        typical = min(own or scores, key=lambda each: (not each.details.columns, abs(each.reward - median(rewards))))
        combined = Score(
            reward=median(rewards),
            error=median(node_score.error for node_score in scores),
            sets=medians,
            unscored=median(node_score.unscored for node_score in scores),
            functions=_medians([node_score.functions for node_score in scores]),
            function_errors=_medians([node_score.function_errors for node_score in scores]),
            details=typical.details,
        )
        self.newest = Evaluation(step, combined, len(rewards), max(rewards) - min(rewards))
        if step == self._start and combined.is_reliable():
            self.base = combined

    def metrics(self, me: str = "") -> dict[str, float]:
        """Return what a manifest says about the newest evaluation; `eval_own` is what `me` measured itself."""
        judge = {JUDGED_FROM: float(self.judged_from)} if self.judged_from else {}
        if self.newest is None:
            return judge
        # Validators hold the leader to this figure.
        vouches = me in self._scores and self._scores[me].is_reliable(self.usually_unscored)
        own = {"eval_own": self._scores[me].reward} if vouches else {}
        return {
            **score_metrics(self.newest.step, self.newest.score),
            "eval_nodes": float(self.newest.num_nodes),
            "eval_spread": self.newest.spread,
            **own,
            **judge,
            **(_rewards("eval_base", self.base) if self.base else {}),
        }

    def read(self, metrics: Mapping[str, float]) -> None:
        """Adopt the evaluation results in another learner's manifest."""
        finite = {name: value for name, value in metrics.items() if abs(value) <= MAX_VALUE}
        self.change_judge(judged_from(metrics))
        numbers = range(1, self.num_sets + 1)
        if "eval_base" in finite:
            self.base = Score(finite["eval_base"], sets=tuple(finite.get(f"eval_base_{number}") for number in numbers))
        if "eval_reward" in finite and "eval_step" in finite:
            step = int(finite["eval_step"])
            sets = tuple(finite.get(f"eval_reward_{number}") for number in numbers)
            score = Score(
                reward=finite["eval_reward"],
                error=finite.get("eval_error", 0.0),
                sets=sets,
                unscored=min(1.0, max(0.0, finite.get("eval_unscored", 0.0))),
                functions=_by_function(finite, FUNCTION_EVAL),
                function_errors=_by_function(finite, FUNCTION_ERROR),
            )
            if self.newest is None or step != self.newest.step:
                self._scores = {}
            self.newest = Evaluation(step, score, int(finite.get("eval_nodes", 1)), finite.get("eval_spread", 0.0))


def score_metrics(step: int, score: Score) -> dict[str, float]:
    """Return a version's score as the metrics of a manifest."""
    return {
        **_rewards("eval_reward", score),
        "eval_error": score.error,
        "eval_step": float(step),
        **{FUNCTION_EVAL + name: mean for name, mean in score.functions.items()},
        **{FUNCTION_ERROR + name: error for name, error in score.function_errors.items()},
        **({"eval_unscored": score.unscored} if score.unscored else {}),
    }


def score_in(metrics: Mapping[str, float], num_sets: int = 0, details: bytes = b"") -> Score | None:
    """The inverse of `score_metrics`."""
    published = Evaluations(num_sets)
    published.read(metrics)
    return published.newest and msgspec.structs.replace(published.newest.score, details=decoded_details(details))


def _medians(by_node: Sequence[Mapping[str, float]]) -> dict[str, float]:
    names = dict.fromkeys(name for values in by_node for name in values)
    return {name: median(values[name] for values in by_node if name in values) for name in names}


def _by_function(metrics: Mapping[str, float], prefix: str) -> dict[str, float]:
    named = [(name.removeprefix(prefix), value) for name, value in metrics.items() if name.startswith(prefix)]
    return dict(named[:MAX_REWARD_FUNCTIONS])


def judged_from(metrics: Mapping[str, float]) -> int:
    step = metrics.get(JUDGED_FROM, 0.0)
    return int(step) if 0 <= step <= 2**40 else 0


def _rewards(name: str, score: Score) -> dict[str, float]:
    """Return the metric `name` for the recipe's own tasks, and those for its sets that were evaluated."""
    sets = {f"{name}_{number}": reward for number, reward in enumerate(score.sets, 1) if reward is not None}
    return {name: score.reward} | sets


def published_scores(manifests: Iterable[Manifest], num_sets: int = 0) -> dict[int, Score]:
    """Return the scores that the manifests report, by step, since the last change of the judge. Later manifests win."""
    first = 0
    scores = {}
    for manifest in manifests:
        published = Evaluations(num_sets)
        published.read(manifest.metrics)
        first = max(first, published.judged_from)
        if published.newest is not None:
            scores[published.newest.step] = published.newest.score
    return {step: score for step, score in scores.items() if step >= first}


def scores_by_step(manifests: Iterable[Manifest]) -> dict[int, float]:
    """Return the rewards of `published_scores`."""
    return {step: score.reward for step, score in published_scores(manifests).items() if score.is_reliable()}
