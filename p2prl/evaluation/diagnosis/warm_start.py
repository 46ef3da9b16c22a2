"""The finding about a warm start itself. All other checks see only what follows it. Pure."""

from collections.abc import Iterator

from p2prl.evaluation import ranking
from p2prl.evaluation.diagnosis.advice import finding
from p2prl.evaluation.diagnosis.facts import RunFacts
from p2prl.telemetry.report import Finding

CLEAR_ERRORS = 3.0


def harmful_warm_start(run: RunFacts) -> Iterator[Finding]:
    """It is reported until reinforcement learning has made up for it."""
    step = run.recipe.warm_start_step
    scores = ranking.measurements(run.recipe, run.scores)
    if not {step - 1, step} <= scores.keys() or run.doubt(run.recipe.eval.best_by).comparing:
        return
    before = scores[step - 1]
    best = ranking.highest(score for score in scores.values() if score.step >= step)
    if best is not None and ranking.is_clearly_worse(best, before, CLEAR_ERRORS):
        yield finding(
            "warm_start_harms",
            step,
            f"the warm start has lowered the {ranking.score_name(run.recipe)} from {before.reward:.3g} to "
            f"{scores[step].reward:.3g}",
            "the founder can correct the demonstrations, lower warm_start.learning_rate, or go on without them with {}",
            f"p2prl recipe continue --version {step - 1} --demonstrations ''",
        )
