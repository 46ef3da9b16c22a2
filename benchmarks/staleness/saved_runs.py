"""A study's file of runs. Only the runs that it lacks are trained, so a study that was stopped resumes."""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Report, add_line, read_lines
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, recipe_for, settings_of, train
from p2prl.recipe import Recipe


class SavedRuns:
    def __init__(self, file: Path, recipe: Recipe, evaluation: Evaluation, num_steps: int) -> None:
        self._file = file
        self._recipe = recipe
        self._evaluation = evaluation
        self._num_steps = num_steps
        lines = read_lines(file, dict)  # those of 0.3.0 have no task, and are not reused
        runs = (msgspec.convert(line, Run, str_keys=True) for line in lines if line.get("task") == recipe.name)
        self._runs = [run for run in runs if run.evaluation == evaluation and num_steps in run.held_out]

    def find(self, arm: Arm, seed: int) -> Run | None:
        """Return the newest run of this arm and seed that had today's settings."""
        wanted = (arm, seed, settings_of(recipe_for(self._recipe, arm.objective)))
        return next((run for run in reversed(self._runs) if (run.arm, run.seed, run.settings) == wanted), None)

    def missing(self, wanted: Iterable[tuple[Arm, int]]) -> list[tuple[Arm, int]]:
        return [(arm, seed) for arm, seed in wanted if self.find(arm, seed) is None]

    def complete(self, wanted: Iterable[tuple[Arm, int]], every: int, report: Report) -> None:
        """Train and save those of the arms and seeds that are missing, with an evaluation after `every` steps."""
        if missing := self.missing(wanted):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._file.touch()  # an error must come before the training
            asyncio.run(self._train(missing, every, report))

    async def _train(self, missing: Sequence[tuple[Arm, int]], every: int, report: Report) -> None:
        recipe = self._recipe
        before = None
        async with Lockstep(recipe, report.home, report.say) as node:
            for arm, seed in missing:
                run = Run(recipe.name, settings_of(recipe_for(recipe, arm.objective)), self._evaluation, arm, seed)
                if before is not None:  # the base model is evaluated once
                    run.held_out = {0: before.held_out[0]}
                    run.validation = {0: before.validation[0]} if before.validation else {}
                await train(node, run, self._num_steps, every, report.say)
                add_line(self._file, run)
                self._runs.append(run)
                before = run
