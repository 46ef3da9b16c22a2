"""Findings about what the level of a reward is taken to mean. Pure."""

from collections.abc import Iterator
from statistics import fmean

from p2prl.evaluation.details import TOTAL
from p2prl.evaluation.diagnosis.advice import finding, go_on
from p2prl.evaluation.diagnosis.facts import TREND_STEPS, RunFacts, Step
from p2prl.evaluation.diagnosis.trends import first_above, mean, training_change
from p2prl.evaluation.levels import Doubt, doubt_about, remedy
from p2prl.step_records import ABSOLUTE_FUNCTIONS, VARYING_FUNCTIONS, functions_in
from p2prl.telemetry.report import Finding

EXPLORED = "explored_fraction"
SETTLING_STEPS = 3  # The leader's probes have decided after so many steps in which a function varied.
MIN_STEPS = 40
MIN_EXPLORED = 0.02
MIN_MIXED = 0.3


def _relative(run: RunFacts) -> Iterator[Finding]:
    recipe = run.recipe
    steps = [step for step in run.steps if ABSOLUTE_FUNCTIONS in step.metrics]  # Versions before 0.9.0 lack it.
    varying = {step.number: functions_in(step.get(VARYING_FUNCTIONS), recipe.reward.functions) for step in steps}
    doubt = doubt_about(recipe, recipe.eval.best_by, run.levels, set[str]().union(*varying.values()))
    seen = [number for number, names in varying.items() if not names.isdisjoint(doubt.comparing + doubt.unproven)]
    if len(seen) < SETTLING_STEPS and not doubt.comparing and not run.is_finished:
        doubt = Doubt()
    unprobed = set(run.doubt(recipe.eval.best_by).unproven).difference(*varying.values())
    doubt = doubt or Doubt(unproven=tuple(sorted(unprobed)))
    if not doubt or not steps:
        return
    off = ["the verdict on the run"]
    if recipe.undoes_collapses:
        off.append("the recovery from collapses")
    if recipe.learner.founder and recipe.eval.prompts:
        off.append("the learners' check for collapses")
    if EXPLORED in steps[-1].metrics and not _has_exploring_off(run) and run.training_doubt(TOTAL):
        off.append("exploring")
    message = f"{doubt}. Training goes on, but without {', '.join(off[:-1])}{' and ' * (len(off) > 1)}{off[-1]}"
    if recipe.eval.prompts:
        message += ". The version with the highest score is still kept, but may not be the best one"
    code = "reward_relative" if doubt.comparing else "reward_may_be_relative"
    yield finding(code, min(seen, default=steps[0].number), message, *remedy(recipe, run.levels, doubt))


def _has_exploring_off(run: RunFacts) -> bool:
    """The steps don't tell, since those that 0.9.0 made count completions as explored even then."""
    return run.recipe.objective.options.get("explore") == 0


def _mixed_share(step: Step) -> float:
    return 1 - step.get("equal_reward_groups") / step.num_groups


def _costly_exploring(run: RunFacts) -> Iterator[Finding]:
    """Without exploring, a model that has stopped improving becomes sure of its answers, and few groups stay mixed."""
    steps = [step for step in run.steps if step.number > run.last_step - TREND_STEPS]
    later = steps[len(steps) // 2 :]
    if len(steps) < MIN_STEPS or _has_exploring_off(run) or (explored := mean(later, EXPLORED)) < MIN_EXPLORED:
        return
    mixed = fmean(map(_mixed_share, later))
    gains = (training_change(run.steps, since) for since in (steps[0].number - 1, run.last_step // 2))
    if mixed < MIN_MIXED or any(gain.change > gain.error for gain in gains):
        return
    yield finding(
        "exploring_costs",
        first_above(steps, lambda step: step.get(EXPLORED), MIN_EXPLORED),
        f"exploring keeps the model unsure, and no longer raises the reward: for {len(steps)} steps that has stayed near "
        f"{mean(steps, 'reward'):.2g}, while {explored:.0%} of the completions are explored and {mixed:.0%} of the groups "
        "have both right and wrong answers",
        "wrong labels and prompts with several plausible answers cause this, and it lowers the accuracy of sampled answers. "
        "The founder can turn exploring off with {}",
        go_on(run, "objective.options.explore=0"),
    )


CHECKS = (_relative, _costly_exploring)
