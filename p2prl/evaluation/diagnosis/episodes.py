"""Findings about episodes with tools or an agent. Pure."""

from collections.abc import Iterator

from p2prl.evaluation.diagnosis.facts import RunFacts
from p2prl.evaluation.diagnosis.trends import first_above, mean
from p2prl.founder_code import endings
from p2prl.telemetry.report import Finding

EPISODE_STEPS = 3


def _episodes(run: RunFacts) -> Iterator[Finding]:
    steps = [step for step in run.steps if "episode_turns" in step.metrics]
    means = {name: mean(steps[-EPISODE_STEPS:], name) for name in steps[-1].metrics} if steps else {}
    for code, (message, fix) in endings.find_problems(means, run.failed_call).items():
        first = first_above(steps, lambda step, code=code: code in endings.find_problems(step.metrics), 0.5)
        yield Finding(code=code, message=message, first_step=first, fix=fix, command="p2prl answers")


CHECKS = (_episodes,)
