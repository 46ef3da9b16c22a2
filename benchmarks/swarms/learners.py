"""`bin/bench learners`: how many versions an hour a committee of revision 1 makes.

Generation costs nothing here. `bin/bench sharing` counts it, for new recipes.

Learners have 1, .46, .22 and .1 of the fastest one's speed, and so on again. Each receives with 100 Mbit/s.

Modelled: only `WorkScheduler` runs. A member starts when the leader has sent the version twice, and uploads one part at a
time; the leader checks its share of the parts. Simulated: whole nodes run in virtual time, with their transfers under caps,
the standby's downloads and a second for the optimiser. Files and lines are smaller by the same factor.
"""

import heapq
import itertools
from collections.abc import Mapping

import click
import msgspec

from p2prl.learner.committee.checks import CHECKED_SHARE
from p2prl.learner.committee.leader import SILENT_S
from p2prl.learner.committee.scheduler import WorkScheduler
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
AGAIN_S = 0.5  # until an idle learner asks again


class Model(msgspec.Struct, frozen=True):
    """`speed` in tokens/s of the fastest learner: prime-rl's 3,690 for 0.6B on an A6000, scaled by size."""

    name: str
    speed: float
    part_bytes: float
    version_bytes: float


MODELS = (
    Model("1.5B", 1440, 1.54e9 * 2 * 0.0047, 4e6),  # the largest part of SmolLM2 in results/thinning.jsonl
    Model("7B LoRA", 388, 0.171 * 81e6, DELTA_SHARE["lora"] * 81e6),  # whole parts, as measured with addition-lora
)


class Lines(msgspec.Struct, frozen=True):
    """Seconds that a member needs to send a part, that the leader needs to receive one, and until members can begin."""

    up_s: float = 0.0
    down_s: float = 0.0
    joins_s: float = 0.0


def race(
    scheduler: WorkScheduler,
    speeds: Mapping[str, float],
    now: float,
    lines: Lines = Lines(),
    dead: Mapping[str, float] | None = None,
) -> float:
    """Run a round with learners of these speeds (tokens/s), and return its end. `dead`: when some of them die."""
    scheduler.begin(GROUPS, {}, now)
    dead, line_at, leader_at = dead or {}, dict.fromkeys(speeds, now), now
    todo: list[tuple[float, str, str, tuple[bytes, ...]]] = sorted(
        [(now + lines.joins_s * (peer != LEADER), "idle", peer, ()) for peer in speeds]
        + [(at + SILENT_S, "missed", peer, ()) for peer, at in dead.items()]
    )
    while not scheduler.is_over:
        now, event, peer, unit = heapq.heappop(todo)
        if event == "missed":
            scheduler.drop(peer)
        elif dead.get(peer, now) < now:
            continue
        elif event == "arrived":
            scheduler.arrive(peer, unit, now)
        elif event == "computed":
            if scheduler.offer(peer, unit, now) and peer != LEADER:
                line_at[LEADER] = max(now, line_at[LEADER]) + lines.down_s
                line_at[peer] = max(max(now, line_at[peer]) + lines.up_s, line_at[LEADER])
            heapq.heappush(todo, (now if peer == LEADER else max(now, line_at[peer]), "arrived", peer, unit))
            heapq.heappush(todo, (now, "idle", peer, ()))
        elif unit := scheduler.ask(peer, now):
            heapq.heappush(todo, (at := now + len(unit) * GROUP_TOKENS / speeds[peer], "computed", peer, unit))
            leader_at = at if peer == LEADER else leader_at
        else:
            heapq.heappush(todo, (now + AGAIN_S, "idle", peer, ()))
    return max(now, leader_at)


def modelled(model: Model, shares: tuple[float, ...], mbit: int, num_versions: int = 16) -> float:
    """Return the versions an hour of learners with these shares of the model's speed."""
    up = mbit * 1e6 / 8
    lines = Lines(model.part_bytes / up, model.part_bytes / DOWN, 2 * model.version_bytes / up)
    speeds = {f"{number:02}": model.speed * share for number, share in enumerate(shares)}
    scheduler, ends = WorkScheduler(LEADER), [0.0]
    for _ in range(WARM_UP + num_versions):
        over = race(scheduler, speeds, ends[-1], lines)
        checked = CHECKED_SHARE * sum(work.num_tokens for work in scheduler.units.values() if work.done_by != LEADER)
        ends.append(over + checked / model.speed)
    return 3600 * num_versions / (ends[-1] - ends[WARM_UP])


def scenario_of(model: Model, size: int, mbit: int, num_versions: int) -> Scenario:
    group_s = GROUP_TOKENS / model.speed
    pace = Pace(
        step_s=1.0 + (size == 1) * len(GROUPS) * group_s,
        lot_group_s=group_s,
        speeds=SPEEDS,
        part_bytes=int(model.part_bytes / SMALLER),
        delta_bytes=int(model.version_bytes / SMALLER),
    )
    learning = Learning(groups_per_step=len(GROUPS), longest_wait_s=60.0, max_in_flight=96 // size, committee=size)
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
