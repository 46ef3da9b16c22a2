"""The training curves of the whole run as the page plots them. Their cost does not depend on the run's length."""

from p2prl.evaluation.curves import curves
from p2prl.evaluation.curves.run_curves import RunCurves
from p2prl.evaluation.results import Score

MAX_POINTS = 512


def plotted(run: RunCurves, base: Score | None) -> curves.Columns:
    """Return each metric's values, and their steps as "t". Reads the disk: not for the event loop.

    `base` is the score of the version that the newest recipe starts from, which is drawn as flat lines.
    """
    start = run.stages[0].recipe.start.step
    columns = curves.columns(run.figures(run.sample(MAX_POINTS)))
    empty: list[float | None] = [None] * len(columns["t"])
    baselines = {"eval_base": base.reward if base else None}
    baselines |= {f"eval_set_{number}_base": each for number, each in enumerate(base.sets if base else (), 1)}
    for name, baseline in baselines.items():
        columns[name] = [baseline if step is not None and step >= start else None for step in columns["t"]]
    return {"reward": empty, "eval_reward": empty, **columns}
