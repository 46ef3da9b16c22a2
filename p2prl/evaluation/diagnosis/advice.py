"""Builds findings, and the commands that they advise. Pure."""

import shlex
from statistics import median

from p2prl.evaluation.diagnosis.facts import TREND_STEPS, RunFacts
from p2prl.evaluation.diagnosis.trends import mean
from p2prl.evaluation.levels import Doubt
from p2prl.step_records import AUTOMATIC_RATE, MAX_HALVINGS
from p2prl.telemetry.report import Finding

EARLY_STEPS = 20
SHORT_TOKENS = 8
WITH_DEMONSTRATIONS = "p2prl recipe continue --demonstrations FILE"


def finding(code: str, first_step: int, message: str, fix: str, command: str) -> Finding:
    """The command takes the place of {} in `fix`."""
    return Finding(
        code=code, message=message, first_step=first_step, fix=fix.replace("{}", f"`{command}`"), command=command
    )


def checked_first(doubt: Doubt, fix: str) -> str:
    """Return advice to go back, after a caution if the reward may be a ranking."""
    if not doubt:
        return fix
    return f"a ranking also pays little when all completions are right, so read `p2prl answers` first. If they are bad: {fix}"


def go_on(run: RunFacts, *settings: str, start: str = "") -> str:
    """Return the command that continues the run with other settings. A run near its end also gets more steps."""
    end = run.recipe.learner.last_version
    if end and not start and end - run.last_step < EARLY_STEPS:
        settings += (f"learner.last_version={end + TREND_STEPS}",)
    return " ".join(["p2prl recipe continue", *start.split(), *(f"--set {shlex.quote(each)}" for each in settings)])


def before(run: RunFacts, first_step: int) -> str:
    """Return the option for a version from before a fault. Of the older versions, only the recipe's first is sure to stay."""
    step = first_step - EARLY_STEPS
    start = max(run.recipe.start.step, run.recipe.warm_start_step)
    return f"--version {max(start, step) if run.last_step - step < run.recipe.learner.max_age else start}"


def lower_rate(run: RunFacts, first_step: int) -> str:
    """A constant rate that breaks a model at once, even within its warm-up, is too high by far. An automatic one is not."""
    learner = run.recipe.learner
    is_early = first_step - run.recipe.start.step <= EARLY_STEPS
    if learner.has_automatic_rate:
        share = 1 / (3 if is_early else 2)
    else:
        num_steps = max(1, first_step - run.recipe.warmup_origin)
        share = min(1.0, num_steps / max(1, learner.warmup_steps)) / (50 if is_early else 2)
    return share_of_rate(run, share)


def share_of_rate(run: RunFacts, share: float) -> str:
    """Return the setting of a constant rate, as a share of the run's usual one."""
    learner = run.recipe.learner
    rate = learner.highest_rate
    if learner.has_automatic_rate:
        applied = [step.get("lr") for step in run.steps if step.get("lr") > 0]
        stated = [step.get(AUTOMATIC_RATE) for step in run.steps if step.get(AUTOMATIC_RATE) > 0]
        rate = min(rate, median(stated or applied or [learner.cautious_rate]))
    share /= 2 ** min(MAX_HALVINGS, run.recipe.parent.recoveries + len(run.recoveries))
    return f"learner.learning_rate={share * rate:.2g}"


def more_entropy(run: RunFacts) -> list[str]:
    """The floor holds for every token, so long completions bear only a low one, at a low weight."""
    objective = run.recipe.objective
    is_short = 0 < mean(run.steps[-EARLY_STEPS:], "completion_length") <= SHORT_TOKENS
    floor, weight = (0.5, 1.0) if is_short else (0.3, 0.1)
    return [
        f"objective.entropy_floor={max(floor, objective.entropy_floor):.2g}",
        f"objective.entropy_weight={max(weight, 2 * objective.entropy_weight):.2g}",
    ]


def more_room(run: RunFacts) -> str:
    return go_on(run, f"sampling.max_new_tokens={2 * run.recipe.sampling.max_new_tokens}")
