"""`bin/bench NAME`: measure this machine and this code."""

from typing import Any

import click

from benchmarks.endurance.handovers import handovers
from benchmarks.endurance.study import endurance
from benchmarks.learning.agent import agent
from benchmarks.learning.race import race
from benchmarks.learning.rates import rates
from benchmarks.learning.shop import shop
from benchmarks.learning.speed_up import speed_up
from benchmarks.learning.tools import tools
from benchmarks.learning.warm_start import warm_start
from benchmarks.reasoning.study import reasoning
from benchmarks.routing.study import routing
from benchmarks.speed.history import history
from benchmarks.speed.node import node
from benchmarks.speed.rollout import rollout
from benchmarks.speed.step import step
from benchmarks.speed.version import version
from benchmarks.speed.wear import wear
from benchmarks.staleness.long_answers import long_answers
from benchmarks.staleness.off_policy import off_policy
from benchmarks.staleness.replay import replay
from benchmarks.staleness.staleness_study import staleness
from benchmarks.swarms.crowd import crowd
from benchmarks.swarms.faults import faults
from benchmarks.swarms.sharing import sharing
from benchmarks.swarms.soak import soak
from benchmarks.swarms.swarm import swarm
from benchmarks.traffic.scale import scale
from benchmarks.traffic.weights import weights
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
        endurance,
        handovers,
        faults,
        history,
        long_answers,
        node,
        off_policy,
        race,
        rates,
        reasoning,
        replay,
        rollout,
        routing,
        scale,
        sharing,
        crowd,
        shop,
        soak,
        speed_up,
        staleness,
        step,
        swarm,
        tools,
        agent,
        version,
        wear,
        weights,
        warm_start,
    ],
)
def bench() -> None:
    """Measure this machine and this code. Each figure stands beside a reference from the same run."""
