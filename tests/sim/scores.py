"""Give each version a score that identifies its weights, and compare what nodes have stored with that."""

from collections.abc import Callable, Iterator
from unittest import mock

from msgspec.structs import replace

from p2prl.evaluation.best import find_best
from p2prl.evaluation.evaluator import Evaluator
from p2prl.records import Version
from tests.sim.scripted_engine import quality
from tests.sim.swarm import Swarm

NOISE = 0.04  # This moves the best version away from the newest.
SCORED = "the best version has the weights that were scored"
WHOLE = "an absence leaves no gap in curves and best version"
Scoring = Callable[[Version], float]


def score_of(version: Version) -> float:
    return round(quality(version.step) + NOISE * (int.from_bytes(version.hash[:2]) / 2**16 - 0.5), 4)


def scripted_scores(scoring: Scoring = score_of):
    """Return a context in which all nodes measure these scores, also when they check a leader."""
    report = Evaluator.report
    cross_check = Evaluator.cross_check

    def scripted_report(evaluator, version, score):
        return report(evaluator, version, replace(score, reward=scoring(version)))

    def scripted_check(evaluator, head, score, *more):
        cross_check(evaluator, head, replace(score, reward=scoring(head.version)), *more)

    return mock.patch.multiple(Evaluator, report=scripted_report, cross_check=scripted_check)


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
