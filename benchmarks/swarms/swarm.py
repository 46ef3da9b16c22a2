"""`bin/bench swarm`: how busy the learner of a 1.5B model stays over home lines, in the simulator."""

import click

from benchmarks.harness.report import Figure, Report, benchmark

TARGET = 0.95


@benchmark
@click.option(
    "--supply",
    default=1.5,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="What all workers can generate, over what the learner can train on.",
)
@click.option("--workers", default=8, show_default=True, type=click.IntRange(2, 256))
@click.option("--versions", default=24, show_default=True, type=click.IntRange(1, 1000), help="After the warm-up.")
@click.option(
    "--uplink", default=10.0, show_default=True, type=click.FloatRange(min=1), help="The learner's, in Mbit/s."
)
@click.option("--seed", default=0, show_default=True)
def swarm(report: Report, supply: float, workers: int, versions: int, uplink: float, seed: int) -> None:
    """Compare a swarm on home lines, with unequal workers and churn, with the same swarm on an ideal network."""
    from benchmarks.swarms.swarm_run import home_swarm, measure, on_ideal_network

    scenario = home_swarm(workers, supply, uplink, seed)
    home = measure(scenario, versions, lambda text: report.say(f"home lines: {text}"))
    ideal = measure(on_ideal_network(scenario), versions, lambda text: report.say(f"ideal network: {text}"))
    figures = [
        Figure(
            name="busy_share",
            value=home["busy_share"],
            unit="",
            how="the time in which the learner trains, takes a snapshot or audits",
            reference=ideal["busy_share"],
            reference_how="the same without latency and limits on bandwidth",
            target=TARGET,
            at_least=True,
            num_samples=versions,
            details=home,
        ),
        Figure(
            name="share_of_ideal",
            value=home["versions_per_hour"] / ideal["versions_per_hour"],
            unit="",
            how=f"{home['versions_per_hour']:.1f} versions an hour at a mean staleness of {home['staleness']:.1f}, "
            f"over {ideal['versions_per_hour']:.1f} at {ideal['staleness']:.1f} on the ideal network",
            target=TARGET,
            at_least=True,
            num_samples=versions,
            details={f"ideal_{name}": value for name, value in ideal.items()},
        ),
    ]
    report.finish(figures)
