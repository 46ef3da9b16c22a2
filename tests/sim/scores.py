"""Give each version a score that identifies its weights, and compare what nodes have stored with that."""

import contextlib
from collections.abc import Callable, Iterator
from unittest import mock

from msgspec.structs import replace

from p2prl.evaluation.best import find_best
from p2prl.evaluation.loops.evaluator import Evaluator
from p2prl.evaluation.results import Score
from p2prl.records import Version
from p2prl.rollout.loop import RolloutLoop
from p2prl.step_records import RESTORED_STEP
from tests.sim.scripted_engine import quality
from tests.sim.swarm import Swarm

NOISE = 0.04  # This moves the best version away from the newest.
SCORED = "the best version has the weights that were scored"
WHOLE = "an absence leaves no gap in curves and best version"
UNDONE = "a collapse is undone, and stays so"
BROKEN = 0.05
EXPLOIT = 1.0
Scoring = Callable[[Version], float]


def score_of(version: Version) -> float:
    return round(quality(version.step) + NOISE * (int.from_bytes(version.hash[:2]) / 2**16 - 0.5), 4)


class Collapsing:
    """A scoring under which the scenario's `collapses` break the weights, and all that are trained from them.

    Versions that exploit the reward beat all others.
    """

    swarm: Swarm
    error = NOISE / 2

    def __init__(self) -> None:
        self._by_weights: dict[bytes, float] = {}

    def __call__(self, version: Version) -> float:
        scores = self._by_weights
        if version.hash not in scores:
            since, until = self.swarm.exploited
            for each in self.swarm.recorder.published.values():
                manifest = each.manifest
                sound = EXPLOIT if since < each.at < until else score_of(manifest.version)
                is_broken = manifest.version.step in self.swarm.scenario.collapses
                is_broken |= scores.setdefault(manifest.parent.hash, score_of(manifest.parent)) == BROKEN
                scores.setdefault(manifest.version.hash, BROKEN if is_broken else sound)
        return scores.get(version.hash, score_of(version))


@contextlib.contextmanager
def scripted_scores(scoring: Scoring = score_of):
    """Return a context in which all nodes measure these scores, also when they check a leader."""
    report = Evaluator.report
    cross_check = Evaluator.cross_check

    score_again = RolloutLoop._score_again

    def scripted(score, version):
        if isinstance(scoring, Collapsing):  # A few prompts would leave every collapse in doubt.
            return Score(scoring(version), scoring.error, unscored=score.unscored)
        return replace(score, reward=scoring(version))

    async def scripted_again(loop, version, num_training_prompts):
        score = scripted(await score_again(loop, version, num_training_prompts), version)
        return replace(score, error=score.error / 2) if num_training_prompts else score

    def scripted_report(evaluator, version, score):
        return report(evaluator, version, scripted(score, version))

    def scripted_check(evaluator, head, score, private, *more):
        cross_check(evaluator, head, scripted(score, head.version), private and scripted(private, head.version), *more)

    with (
        mock.patch.multiple(Evaluator, report=scripted_report, cross_check=scripted_check),
        mock.patch.object(RolloutLoop, "_score_again", scripted_again),
    ):
        yield


def false_recoveries(swarm: Swarm, scoring: Scoring) -> Iterator[str]:
    """Yield what is wrong with the recoveries on the swarm's chain, and with the versions after them."""
    recipe = next(iter(swarm.lives.values())).context.recipe
    weights = {recipe.start.step: recipe.start.hash}
    steps = []
    for each in swarm.chain():
        version, metrics = each.manifest.version, each.manifest.metrics
        weights[version.step] = version.hash
        if steps and metrics["lr"] != recipe.learner.highest_rate / 2 ** len(steps):
            yield f"{version} has a rate of {metrics['lr']} after {len(steps)} recoveries"
        if steps and any(swarm.recorder.made[group.id].step < steps[-1] for group in each.groups):
            yield f"{version} was trained on rollouts from before the recovery"
        if RESTORED_STEP in metrics:
            steps.append(version.step)
            if version.hash != weights[metrics[RESTORED_STEP]] or scoring(each.manifest.parent) != BROKEN:
                yield f"{version} does not replace broken weights by those that it names"


def misplaced(swarm: Swarm, scoring: Scoring = score_of) -> Iterator[str]:
    """Yield the scores that stand beside other weights than those which earned them. There are none at any time."""
    for number, life in swarm.lives.items():
        best = find_best(life.context.home.states)
        if best and abs(best.reward - scoring(best.version)) > 1e-6:
            yield f"node {number} keeps {best.version} with {best.reward}, and it scored {scoring(best.version)}"


def unsettled(swarm: Swarm, scoring: Scoring = score_of) -> dict[str, str]:
    """Return what is wrong or missing in nodes' curves and best versions, by invariant. A calm swarm repairs all that."""
    found = {}
    kept = {number: find_best(life.context.home.states) for number, life in swarm.lives.items()}
    for number, life in swarm.lives.items():
        ancestors = swarm.recorder.ancestry(life.stores.versions.head_id).values()
        chain = {each.manifest.version.step: each.manifest.version for each in ancestors}
        curves = life.stores.evaluation.curves()
        records = [row.record for row in curves.at(chain)]
        if missing := curves.gaps() or [each.step for each in records if each.version != chain[each.step]]:
            found[WHOLE] = f"node {number} lacks {missing}"
        if false := [
            each.step for each in records if each.score and each.score["eval_reward"] != scoring(chain[each.step])
        ]:
            found[SCORED] = f"node {number} has the scores of other weights at {false}"
        if (best := kept[number]) and best.version not in chain.values():
            found[SCORED] = f"node {number} keeps {best.version}, which is not on its chain"
    published = {each.manifest.metrics.get("eval_step") for each in swarm.chain()}
    for number, best in kept.items():
        if best and best.version.step in published and not (kept[0] and kept[0].reward >= best.reward):
            found[WHOLE] = f"the founder lacks {best.version}, which node {number} keeps"
    return found
