"""The findings about a warm start itself. All other checks see only what follows it. Pure."""

from collections.abc import Iterator
from statistics import fmean

from p2prl.evaluation import ranking
from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.diagnosis.advice import finding, go_on
from p2prl.evaluation.diagnosis.facts import TREND_STEPS, RunFacts
from p2prl.evaluation.diagnosis.signal import MOST, START_GROUPS, equal_share, is_mostly_cut, still_learns
from p2prl.evaluation.diagnosis.trends import mean
from p2prl.recipe.sections import MAX_WARM_START_EPOCHS
from p2prl.recipe.warm_start import schedule
from p2prl.step_records import DEMONSTRATIONS
from p2prl.telemetry.report import Finding

CLEAR_ERRORS = 3.0
LOW_SHARE = 0.1  # of the range of rewards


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


def weak_warm_start(run: RunFacts) -> Iterator[Finding]:
    """It is reported while nearly all completions still fail, unless their reward rises."""
    step = run.recipe.warm_start_step
    num_rows = next((int(each.get(DEMONSTRATIONS)) for each in run.steps if each.number == step), 0)
    learning = run.after_warm_start()
    recent = learning.steps[-TREND_STEPS:]
    if num_rows < 1 or sum(each.num_groups for each in recent) < START_GROUPS or run.training_doubt(TOTAL).comparing:
        return
    if is_mostly_cut(learning) or still_learns(learning):
        return
    low, high = learning.reward_range
    is_low = all(mean(part, "reward") <= low + LOW_SHARE * (high - low) for part in (learning.steps[:4], recent))
    if is_low and (share := fmean(map(equal_share, recent))) > MOST:
        epochs = 2 * schedule(run.recipe, num_rows).epochs
        start = f"--version {step - 1}"
        if epochs <= MAX_WARM_START_EPOCHS:
            remedy = "the founder can add demonstrations, or make it anew with more epochs by {}"
            command = go_on(run, f"warm_start.epochs={epochs}", start=start)
        else:
            remedy = "the founder can make it anew with more demonstrations by {}"
            command = go_on(run, start=f"{start} --demonstrations FILE")
        yield finding(
            "warm_start_weak",
            step,
            f"the warm start has taught too little: nearly all completions fail, so {share:.0%} of the groups teach nothing",
            remedy,
            command,
        )
