"""`bin/bench NAME`: measure this machine and this code."""

from typing import Any

import click

from p2prl.errors import P2prlError
from tests.bench.faults import faults
from tests.bench.learners import learners
from tests.bench.long_answers import long_answers
from tests.bench.node import node
from tests.bench.off_policy import off_policy
from tests.bench.real_model import real_model
from tests.bench.replay import replay
from tests.bench.rollout import rollout
from tests.bench.scale import scale
from tests.bench.staleness_study import staleness
from tests.bench.step import step
from tests.bench.swarm import swarm
from tests.bench.thinning import thinning
from tests.bench.version import version
from tests.bench.warm_start import warm_start
from tests.bench.weights import weights
from tests.bench.workers import workers

INTERRUPTED = 130


class Benchmarks(click.Group):
    """Ends with the exit codes of the `p2prl` command."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(INTERRUPTED)
        except P2prlError as error:
            click.echo(f"error: {error}", err=True)
            ctx.exit(error.exit_code)


@click.group(
    cls=Benchmarks,
    commands=[
        faults,
        learners,
        long_answers,
        node,
        off_policy,
        real_model,
        replay,
        rollout,
        scale,
        staleness,
        step,
        swarm,
        thinning,
        version,
        weights,
        workers,
        warm_start,
    ],
)
def bench() -> None:
    """Measure this machine and this code. Each figure stands beside a reference from the same run."""
