"""The plot of an endurance run: its rewards and disturbances, above its staleness."""

from pathlib import Path

from benchmarks.endurance.records import STALE_AGE, Result


def draw(result: Result, path: Path) -> None:
    from matplotlib.figure import Figure

    def versions_of(what: str) -> list[int]:
        return [event.version for event in result.events if event.what == what]

    figure = Figure(figsize=(7.5, 4.6), layout="constrained")
    rewards, staleness = figure.subplots(2, sharex=True, height_ratios=(4, 1))
    greedy = [score.greedy for score in result.scores.values()]
    rewards.plot(list(result.scores), greedy, "C0o-", label="test rows, greedy")
    rewards.plot(*zip(*result.validation.items(), strict=True), "C1", linewidth=1, label="validation rows, sampled")
    staleness.plot(result.curves["step"], result.curves["stale_share"], "C2", linewidth=1)
    for axes in (rewards, staleness):
        across = axes.get_xaxis_transform()
        axes.vlines(
            versions_of("leader killed"), 0, 1, colors="C3", linestyles=":", label="leader killed", transform=across
        )
        for left, returned in zip(versions_of("friends leave"), versions_of("friends return"), strict=False):
            axes.axvspan(left, returned, color="0.92", label="both friends away")
    rewards.set(ylabel="reward", title=f"{result.task} on three real nodes")
    rewards.legend(loc="lower center", bbox_to_anchor=(0.68, 0), frameon=False)
    staleness.set(xlabel="version", ylabel=f"share that is\n{STALE_AGE}+ versions old", ylim=(0, 1))
    figure.savefig(path, dpi=110)
