"""`bin/bench learners`: how many versions an hour a committee makes.

Generation costs nothing here. `bin/bench sharing` counts it, for new recipes.

Learners have 1, .46, .22 and .1 of the fastest one's speed, and so on again. Each receives with 100 Mbit/s.

Modelled: the leader's plan for a step, without checks. A member starts when the leader has sent the version twice.
Simulated: whole nodes run in virtual time, with their transfers under caps and a second for the optimiser. Files and lines
are smaller by the same factor.
"""

import itertools

import click
import msgspec

from p2prl.allocation import gradients
from p2prl.planning.resources import DELTA_SHARE
from tests.sim import swarm
from tests.sim.scenarios import Learning, Pace, Scenario

LEADER = "00"
GROUP_TOKENS = 6400  # 8 answers of 800 tokens
GROUPS = {bytes([number]) * 32: GROUP_TOKENS for number in range(32)}
SPEEDS = (1.0, 0.46, 0.22, 0.1)
DOWN = 100e6 / 8
SIZES, LINES = (1, 2, 4, 8, 16), (10, 100)
WARM_UP = 3  # versions
SMALLER = 16


class Model(msgspec.Struct, frozen=True):
    """`speed` in tokens/s of the fastest learner: prime-rl's 3,690 for 0.6B on an A6000, scaled by size."""

    name: str
    speed: float
    part_bytes: float
    version_bytes: float


MODELS = (
    Model("1.5B", 1440, 1.54e9 * 2 * 0.0047, 4e6),  # 1 % of the entries, as measured with SmolLM2
    Model("7B LoRA", 388, 0.171 * 81e6, DELTA_SHARE["lora"] * 81e6),  # whole parts, as measured with addition-lora
)


def modelled(model: Model, shares: tuple[float, ...], mbit: int) -> float:
    """Return the versions an hour of learners with these shares of the model's speed."""
    up = mbit * 1e6 / 8
    team = {
        f"{number:02}": gradients.Learner(
            1 / (model.speed * share), 2 * model.version_bytes / up, model.part_bytes / up
        )
        for number, share in enumerate(shares)
    }
    token_s = team[LEADER].token_s
    team[LEADER] = gradients.Learner(token_s)
    plan = gradients.plan(GROUPS, gradients.Estimate(LEADER, team, token_s, add_s=model.part_bytes / DOWN))
    return 3600 / (plan.summed_s if plan else token_s * sum(GROUPS.values()))


def scenario_of(model: Model, size: int, mbit: int, num_versions: int) -> Scenario:
    group_s = GROUP_TOKENS / model.speed
    pace = Pace(
        step_s=1.0 + (size == 1) * len(GROUPS) * group_s,
        lot_group_s=group_s,
        speeds=SPEEDS,
        part_bytes=int(model.part_bytes / SMALLER),
        delta_bytes=int(model.version_bytes / SMALLER),
    )
    learning = Learning(
        groups_per_step=len(GROUPS), longest_wait_s=60.0, max_in_flight=96 // size, committee=size, batch_growth=1
    )
    up, down, longest_s = int(mbit * 1e6 / 8 / SMALLER), int(DOWN / SMALLER), 2 * num_versions * len(GROUPS) * group_s
    return Scenario(size, longest_s, pace=pace, learning=learning, up=up, down=down, num_versions=num_versions)


def simulated(model: Model, size: int, mbit: int, num_versions: int) -> float:
    faster = MODELS[0].speed / model.speed  # all is sped up to the first model's pace: virtual hours cost real minutes
    model = Model(model.name, model.speed * faster, model.part_bytes / faster, model.version_bytes / faster)
    chain = swarm.run(scenario_of(model, size, mbit, WARM_UP + num_versions)).chain
    num_groups = sum(len(step.groups) for step in chain[WARM_UP:])
    return 3600 / faster * num_groups / len(GROUPS) / (chain[-1].at - chain[WARM_UP - 1].at)


@click.command()
@click.option("--simulate", default=0, metavar="VERSIONS", help="Also run whole nodes for so many versions: minutes.")
@click.option("--size", "sizes", multiple=True, type=click.IntRange(1, 16), default=SIZES, help="Numbers of learners.")
@click.option("--model", "name", type=click.Choice([model.name for model in MODELS]), help="Only this model.")
@click.option("--mbit", "lines", multiple=True, type=click.IntRange(1), default=LINES, help="Uplinks in Mbit/s.")
def learners(simulate: int, sizes: tuple[int, ...], name: str | None, lines: tuple[int, ...]) -> None:
    """Find how many versions an hour 1 to 16 learners make."""
    cases = list(itertools.product((model for model in MODELS if name in (None, model.name)), lines))
    click.echo("| learners | " + " | ".join(f"{model.name}, {mbit} Mbit/s" for model, mbit in cases) + " |")
    click.echo("|---:|" + "---:|" * len(cases))
    for size in sizes:
        row = [
            f"{modelled(model, (SPEEDS * size)[:size], mbit):.1f}"
            + (f" / {simulated(model, size, mbit, simulate):.1f}" if simulate else "")
            for model, mbit in cases
        ]
        click.echo(f"| {size} | " + " | ".join(row) + " |")
