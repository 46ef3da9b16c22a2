"""`bin/bench sharing`: how much faster several GPUs make versions than one, with and without sharing the steps.

Whole nodes run in virtual time, and train Qwen3 1.7B with a new recipe. Each GPU both generates and trains, in the times
that the planner expects of it. No GPU was measured. Files, their pieces and the lines are smaller by the same factor.
"""

import contextlib
import functools
from pathlib import Path
from statistics import fmean
from typing import NamedTuple
from unittest import mock

import click
import msgspec

from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from p2prl import recipe as recipes
from p2prl.models.shape import MODELS
from p2prl.operations.defaults.gpus import hypothetical_hardware
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.operations.speed_up import predict
from p2prl.planning import machine
from p2prl.planning.resources import DELTA_SHARE
from p2prl.records import PIECE_BYTES
from tests.sim import swarm
from tests.sim.memory_transport import Conditions, Link
from tests.sim.scenarios import Card, Learning, Pace, Scenario
from tests.sim.trace import Trace

SHAPE = MODELS["Qwen3 1.7B"]
GPUS = {"4090": "24GB", "3060": "12GB"}
GROUP_SIZE = 8
PART_SHARE = 0.171  # of a version's bytes, as measured with addition-lora
# A desktop is assumed to be three times as fast as the slow core on which `dense.py` took 0.17 and 0.43 s.
ENCODE_S = 0.06
ADD_S = 0.15
DOWN_MBIT = 100
ONE_WAY_S = 0.05
SMALLER = 16
SIMULATED_KEYS = (
    "groups_per_step",
    "longest_wait_s",
    "max_age",
    "max_in_flight",
    "part_share",
    "surplus",
    "batch_growth",
)
WARM_UP = 4  # versions


class Case(NamedTuple):
    gpus: tuple[str, ...]  # the fastest first
    max_tokens: int = 256
    up_mbit: float = 20
    trainer_speed: float = 1.0


FOUR = ("4090",) * 4
CASES = {
    "4x4090": Case(FOUR),
    "4x4090-long": Case(FOUR, max_tokens=1024),
    "2x4090": Case(FOUR[:2]),
    "8x4090": Case(2 * FOUR),
    "4x3060": Case(("3060",) * 4),
    "16x3060": Case(("3060",) * 16),
    "mixed": Case(("4090", "4090", "3060", "3060")),
    "weak-members": Case(("4090", "3060", "3060", "3060")),
    "fast-trainer": Case(FOUR, trainer_speed=3.0),
    "5-mbit": Case(FOUR, up_mbit=5),
    "2-mbit": Case(FOUR, up_mbit=2),
}


class Result(msgspec.Struct, frozen=True):
    """Speed-ups over the first machine alone, and means over the timed steps with sharing."""

    case: str
    num_versions: int
    alone_s: float
    workers_only: float | None
    sharing: float
    predicted: float | None  # by `plan --workers`, for equal machines with the planned trainer
    learners: float
    groups: float
    staleness: float


@functools.cache
def recipe_of(case: Case) -> recipes.Recipe:
    return typical_recipe(SHAPE, {"sampling.max_new_tokens": case.max_tokens})


def pace_of(case: Case, gpu: str) -> tuple[Pace, float]:
    """Return a machine's times, and the seconds that it needs for a version alone."""
    recipe = recipe_of(case)
    hardware = hypothetical_hardware(GPUS[gpu])
    plan = machine.make_plan(recipe, SHAPE, hardware)  # A card that holds both is simulated as turns that cost nothing.
    engine = plan.engine
    assert engine is not None and hardware.speed is not None
    rows = machine._num_rows(recipe, SHAPE, engine, 1)
    cache_bytes = engine.cache_bytes / engine.batch_tokens * rows * (32 + case.max_tokens / 2)
    num_cached = rows * machine.USUAL_LENGTH * case.max_tokens / 2
    gradient_s = (plan.learn_s - plan.turn_s) / case.trainer_speed
    card = Card(
        gradient_s=gradient_s / (GROUP_SIZE * recipe.learner.groups_per_step),
        generate_s=plan.draw_s / (GROUP_SIZE * recipe.learner.groups_per_step),
        room=rows / machine.USUAL_LENGTH,
        weights_share=engine.weights_bytes / (engine.weights_bytes + cache_bytes),
        refill_s=num_cached * 2 * SHAPE.size / (machine.SAMPLING_SHARE * hardware.speed.flops),
        load_s=plan.load_s,
        optimiser_s=plan.turn_s - 2 * plan.load_s,
        encode_s=ENCODE_S,
        add_s=ADD_S,
    )
    pace = Pace(
        has_gpu=True,
        speeds=(plan.learn_speed / 100,),
        part_bytes=int(PART_SHARE * plan.version_bytes / SMALLER),
        delta_bytes=int(DELTA_SHARE["lora"] * plan.version_bytes / SMALLER),
        encode_s=plan.publish_s,
        memory_states=8,
        card=card,
    )
    return pace, plan.draw_s + gradient_s + plan.turn_s + plan.publish_s


def simulate(case: Case, committee: int, num_versions: int, seed: int = 0) -> Trace:
    pace, alone_s = pace_of(case, case.gpus[0])
    scenario = Scenario(
        num_nodes=len(case.gpus),
        duration_s=3 * num_versions * alone_s,
        seed=seed,
        conditions=Conditions(latency_s=ONE_WAY_S, jitter_s=0.002),
        pace=pace,
        paces={node: pace_of(case, gpu)[0] for node, gpu in enumerate(case.gpus)},
        learning=Learning(
            group_size=GROUP_SIZE,
            committee=committee,
            **{key: getattr(recipe_of(case).learner, key) for key in SIMULATED_KEYS},
        ),
        up=int(case.up_mbit * 1e6 / 8 / SMALLER),
        links=dict.fromkeys(range(len(case.gpus)), Link(down=DOWN_MBIT * 1e6 / 8 / SMALLER)),
        num_versions=num_versions,
    )
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch("p2prl.core.supervisor.LAG_PERIOD_S", 10.0))
        stack.enter_context(mock.patch("p2prl.groups.exchange.TICK_S", 1.0))
        stack.enter_context(mock.patch("p2prl.versions.chain.pieces.PIECE_BYTES", PIECE_BYTES // SMALLER))
        return swarm.run(scenario)


def speed_up(case: Case, trace: Trace) -> float:
    """Return the groups a second after the warm-up, over those that the planner expects of the first machine alone."""
    chain = trace.chain
    num_batches = sum(len(step.groups) for step in chain[WARM_UP:]) / recipe_of(case).learner.groups_per_step
    return pace_of(case, case.gpus[0])[1] * num_batches / (chain[-1].at - chain[WARM_UP - 1].at)


def predicted(case: Case) -> float | None:
    if len(set(case.gpus)) > 1 or case.trainer_speed != 1:
        return None
    recipe = recipe_of(case)
    plan = machine.make_plan(recipe, SHAPE, hypothetical_hardware(GPUS[case.gpus[0]]))
    return predict(recipe, plan, len(case.gpus) - 1, case.up_mbit).factor


def measure(name: str, num_versions: int, with_unshared: bool) -> Result:
    case = CASES[name]
    trace = simulate(case, len(case.gpus), WARM_UP + num_versions)
    timed = trace.chain[WARM_UP:]
    return Result(
        case=name,
        num_versions=len(timed),
        alone_s=pace_of(case, case.gpus[0])[1],
        workers_only=speed_up(case, simulate(case, 1, WARM_UP + num_versions)) if with_unshared else None,
        sharing=speed_up(case, trace),
        predicted=predicted(case),
        learners=fmean(len(step.shares) for step in timed),
        groups=fmean(len(step.groups) for step in timed),
        staleness=fmean(step.age_mean for step in timed),
    )


@benchmark
@click.option("--case", "names", multiple=True, type=click.Choice(list(CASES)), help="Only these cases.")
@click.option("--versions", default=12, type=click.IntRange(1), help="How many versions are timed.")
@click.option("--unshared/--no-unshared", default=True, help="Also run each case without a committee.")
@click.option("--raw", type=click.Path(path_type=Path), help="Results to reuse; new ones are added.")
@click.option("--finished", is_flag=True, help="Only show the results that the file has.")
def sharing(
    report: Report, names: tuple[str, ...], versions: int, unshared: bool, raw: Path | None, finished: bool
) -> None:
    """Simulate how much faster several GPUs train than one."""
    saved = {result.case: result for result in read_lines(raw, Result)} if raw else {}
    for name in names or CASES:
        if name not in saved and not finished:
            saved[name] = measure(name, versions, unshared)
            report.say(f"{name}: {saved[name].sharing:.2f} times as fast")
            if raw:
                add_line(raw, saved[name])
    results = [saved[name] for name in names or CASES if name in saved]
    if report.as_json:
        report.print_json({"cases": results})
        return
    click.echo(
        "| case | versions | seconds alone | workers only | sharing | by `plan` | learners | groups | staleness |"
    )
    click.echo("|---|" + "---:|" * 8)
    for each in results:
        factors = " | ".join(
            f"{value:.2f}" if value else "" for value in (each.workers_only, each.sharing, each.predicted)
        )
        means = f"{each.learners:.1f} | {each.groups:.0f} | {each.staleness:.1f}"
        click.echo(f"| `{each.case}` | {each.num_versions} | {each.alone_s:.0f} | {factors} | {means} |")
