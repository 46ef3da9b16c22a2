"""`bin/bench NAME`: measure this machine and this code."""

from typing import Any

import click

from benchmarks.fake_gpu import fake_gpu
from benchmarks.faults import faults
from benchmarks.late_swarm import late_swarm
from benchmarks.learners import learners
from benchmarks.long_answers import long_answers
from benchmarks.node import node
from benchmarks.off_policy import off_policy
from benchmarks.real_model import real_model
from benchmarks.replay import replay
from benchmarks.rollout import rollout
from benchmarks.scale import scale
from benchmarks.soak import soak
from benchmarks.staleness_study import staleness
from benchmarks.step import step
from benchmarks.swarm import swarm
from benchmarks.thinning import thinning
from benchmarks.tools import tools
from benchmarks.version import version
from benchmarks.warm_start import warm_start
from benchmarks.weights import weights
from benchmarks.workers import workers
from p2prl.errors import P2prlError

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
        fake_gpu,
        faults,
        late_swarm,
        learners,
        long_answers,
        node,
        off_policy,
        real_model,
        replay,
        rollout,
        scale,
        soak,
        staleness,
        step,
        swarm,
        thinning,
        tools,
        version,
        weights,
        workers,
        warm_start,
    ],
)
def bench() -> None:
    """Measure this machine and this code. Each figure stands beside a reference from the same run."""
