"""`bin/bench replay`: train again on the answers that a node's learner trained on, with other objectives.

In: a home with the archive of `learner.keep = "all"`; objectives, named as in `bin/bench staleness`. Out: rewards on held-out
prompts, a plot of what happened.

Invariant: every objective meets the same steps in the same order, from the same weights.
"""

import math
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from benchmarks.harness.report import Report, Say, benchmark
from benchmarks.staleness import staleness_plots
from benchmarks.staleness.staleness import TRACED, Run, Settings, Trace, with_objective
from benchmarks.staleness.staleness_study import write_whole
from p2prl.errors import ConfigError

if TYPE_CHECKING:
    from p2prl.node.storage.stored_versions import StoredVersions
    from p2prl.recipe import Recipe
    from p2prl.records import Version
    from p2prl.step_records import StepInput

OWN = "recipe"  # the objective of the archived run


@benchmark
@click.argument("objectives", nargs=-1, metavar="[OBJECTIVE]...")
@click.option("--steps", type=click.IntRange(min=1), help="Only the first N steps of the archive.")
@click.option(
    "--eval-every", default=10, show_default=True, type=click.IntRange(min=1), help="Steps between two points."
)
@click.option(
    "--prompts",
    default=128,
    show_default=True,
    type=click.IntRange(min=1),
    help="Prompts of each point, 4 answers each.",
)
@click.option("--recipe", "swarm", default="", metavar="RECIPE", help="Of another swarm than the last one.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Folder of the results.")
def replay(
    report: Report, objectives: tuple[str, ...], steps: int | None, eval_every: int, prompts: int, swarm: str,
    out: Path | None,
) -> None:  # fmt: skip
    """Train again on what a node's learner trained on, with other objectives, and compare them.

    The node must have kept it: run it with --set learner.keep=all. An objective is a name like grpo, with choices behind
    colons as for `bin/bench staleness`. The recipe's own objective always takes part, under the name "recipe".
    """
    from p2prl.node.storage.stored_versions import read_versions

    versions, folder = read_versions(report.home, swarm), out or report.home.cache / "bench" / "replay"
    recipes = {OWN: versions.recipe} | {name: with_objective(versions.recipe, name, {}) for name in objectives}
    archive = Archive(versions, steps)
    num_steps = len(archive.made)
    report.say(f"{num_steps} steps, which made versions {archive.made[0][0].step} to {archive.made[-1][0].step}")
    if num_gaps := archive.made[-1][0].step - archive.made[0][0].step + 1 - num_steps:
        report.say(f"{num_gaps} steps between these are left out, so later answers are of a model that learned more")
    settings = Settings(num_steps, eval_every=eval_every, eval_prompts=prompts)
    kept = [_run(name, recipe, versions, archive, settings, report.say) for name, recipe in recipes.items()]
    runs = [run for run, _ in kept]
    folder.mkdir(parents=True, exist_ok=True)
    content = {"schema": 1, "runs": runs, "traces": {run.objective: trace for run, trace in kept}}
    write_whole(folder / "replay.json", msgspec.json.format(msgspec.json.encode(content)))
    try:
        plot = staleness_plots.over_training(
            kept,
            f"{num_steps} archived steps, trained on again; lower curves: means of {staleness_plots.SMOOTH_STEPS} steps",
        )
        plot.savefig(folder / "replay.png", dpi=110)
    except staleness_plots.NoPlots as error:
        report.say(str(error))
    if report.as_json:
        report.print_json(content)
        return
    width = max(map(len, recipes))
    for run in runs:
        first, points = run.evaluations[0][1], len(run.evaluations)
        click.echo(
            f"{run.objective:<{width}}  reward {first:.3f} -> {run.reward_final:.3f}, best {run.reward_best:.3f} of "
            f"{points + 1} points; {run.num_updates} updates, {run.num_skipped} skipped, learning rate "
            f"{recipes[run.objective].learner.learning_rate}"
        )
    noise = 0.5 / math.sqrt(4 * prompts)
    click.echo(f"\nChance moves a reward by about {noise:.3f}, or less. The plot and all figures are in {folder}")


class Archive:
    """The steps of a home's archive, read again for each objective: they may not fit into memory."""

    def __init__(self, versions: StoredVersions, limit: int | None) -> None:
        self._versions, self._limit = versions, limit
        self.made = [(version, step.parent) for version, step in self.read()]
        if not self.made:
            from p2prl.cli.model.data import no_archive

            raise ConfigError(no_archive(versions))

    def read(self) -> Iterator[tuple[Version, StepInput]]:
        from p2prl.learner.archive import read_steps

        chain = {manifest.version.step: manifest.version for manifest in self._versions.chain}
        return islice(read_steps(self._versions.home.archive, chain), self._limit)


def _run(
    name: str, recipe: Recipe, versions: StoredVersions, archive: Archive, settings: Settings, say: Say
) -> tuple[Run, Trace]:
    """Train one policy on all steps."""
    import torch

    from benchmarks.harness.learner import Learner
    from benchmarks.harness.sampler import Sampler
    from benchmarks.staleness.staleness_run import note
    from p2prl.operations.runs.export import prepare_base_weights
    from p2prl.trainer.model.policy import Policy

    device = "cuda" if torch.cuda.is_available() else "cpu"
    trace: Trace = {name: [] for name in TRACED}
    with tempfile.TemporaryDirectory() as scratch:
        weights, (first, parent) = Path(scratch) / "weights", archive.made[0]
        learner = Learner(Policy.load(recipe, versions.home.models, device), recipe)
        if parent.step:
            path = versions.weights_file(parent, Path(scratch), lambda: prepare_base_weights(versions))
            learner.policy.follow(path, parent)
        sampler = Sampler(recipe, versions.home.models, device=device)

        def reward(num_steps: int) -> float:
            learner.policy.write_weights(weights)
            sampler.load(weights, first)
            found = sampler.reward(settings.eval_prompts)
            say(f"{name}: reward {found:.3f} after {num_steps} of {settings.num_steps} steps")
            return found

        points: list[tuple[int, float]] = []
        for number, (_, step) in enumerate(archive.read()):
            if number % settings.eval_every == 0:
                points.append((number, reward(number)))
            note(trace, learner.train(step))
        final = reward(settings.num_steps)
    best = max(final, *(found for _, found in points))
    return Run(
        objective=name,
        age=0,
        law="archive",
        seed=0,
        reward_final=final,
        reward_best=best,
        collapsed=final < best / 2,
        num_updates=settings.num_steps - learner.num_skipped,
        num_skipped=learner.num_skipped,
        refused={},
        on_policy_ess=learner.on_policy_ess,
        evaluations=tuple(points),
        settings=settings,
        recipe=recipe.name,
    ), trace
