"""`bin/bench crowd`: how much faster a crowd of strangers makes a public run, and how soon.

Whole nodes run in virtual time, with the cards, the recipe and the lines of `sharing.py`. The founder has an RTX 4090, and
the volunteers have RTX 3060s. They join at once, and a third of them is replaced every hour. The founder accepts
some as helpers, and every few minutes new ones for those who have left. Nothing learns here, so the measure is the
trained groups that have a gradient, against the same founder alone. No GPU was measured.
"""

import asyncio
import contextlib
import gc
import importlib
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from statistics import fmean
from unittest import mock

import click
import msgspec
from msgspec.structs import replace

from benchmarks.harness.report import Report, benchmark
from benchmarks.swarms import sharing
from p2prl.allocation import bottleneck
from p2prl.core.supervisor import end_tasks
from p2prl.records import Group
from p2prl.trainer import protocol
from p2prl.versions.chain.credit import groups_by_learner
from tests.sim import cards, scripted_engine, swarm
from tests.sim.memory_transport import Conditions, Link
from tests.sim.scenarios import Event, Join, Kill, Learning, Pace, Scenario
from tests.sim.scripted_ports import FORWARD_SHARE

CASE = sharing.Case(("4090",), max_tokens=1024)
# To save CPU time, cards and lines are this many times as fast, and files this many times smaller than real ones.
FASTER = 4
SMALLER = 32
MINUTE_S = 60 / FASTER
JOIN_AT_MINUTE = 5
JOINING_MINUTES = 2
REPLACED_PER_HOUR = 1 / 3
SPAN_MINUTES = 10
ACCEPT_MINUTES = 5
ENGINE_START_MINUTES = 2
LONE_MINUTES = 360  # At 95 % of equal groups, this gives the lone machine's count a standard error of 4 %.
# These loops do nothing here.
RARE_S = {
    "p2prl.node.succession.POLL_S": 1000.0,
    "p2prl.node.notices.contribution.POLL_S": 15.0,
    "p2prl.node.notices.losses.POLL_S": 100.0,
    "p2prl.node.notices.branch_notices.POLL_S": 100.0,
    "p2prl.peers.meeting_loop.ROUND_S": 1000.0,
    "p2prl.groups.reward_queue.IDLE_S": 10.0,
}
# These constants keep their relation to the faster cards and the smaller files.
SCALED = {
    "p2prl.allocation.seats.REST_S": 1 / FASTER,
    "p2prl.allocation.seats.TRIAL_S": 1 / FASTER,
    "p2prl.allocation.shifts.PROBATION_S": 1 / FASTER,
    "p2prl.allocation.shifts.RELEASE_S": 1 / FASTER,
    "p2prl.allocation.shifts.START_S": 1 / FASTER,
    "p2prl.leadership.duty.ASK_S": 1 / FASTER,
    "p2prl.leadership.duty.RESTING_CALLS_PER_S": FASTER,
    "p2prl.learner.committee.shared_step.TICK_S": 1 / FASTER,
    "p2prl.learner.loop.MAX_SEARCH_POLL_S": 1 / FASTER,
    "p2prl.node.notices.contribution.PATIENCE_S": 1 / FASTER,
    "p2prl.node.resting.FINISH_S": 1 / FASTER,
    "p2prl.versions.chain.pieces.PIECE_BYTES": 1 / SMALLER,
    "p2prl.versions.transfer.piece_scheduler.MAX_REFUSAL_PAUSE_S": 1 / FASTER,
    "p2prl.versions.transfer.piece_scheduler.REFRESH_S": 1 / FASTER,
    "p2prl.versions.transfer.piece_scheduler.REFUSAL_PAUSE_S": 1 / FASTER,
    "p2prl.versions.transfer.serve.SMALL_BYTES": 1 / SMALLER,
    "p2prl.versions.transfer.transfer.SMALL_BYTES": 1 / SMALLER,
    "p2prl.versions.transfer.transfer.TICK_S": 1 / FASTER,
}
LEARNER_POLL_S = 0.1  # A helper looks for a new version this often. That is FASTER times too seldom, to save CPU time.


class Span(msgspec.Struct, frozen=True):
    """The ten minutes up to `minute`, which counts from the volunteers' arrival."""

    minute: int
    teaching: int  # This many trained groups had a gradient.
    trained: int
    steps: int
    generated: int
    discarded: int
    staleness: float
    proven: int
    resting: int
    learners: float  # This many machines computed a step's gradient.
    checking: float  # The leader spent this share of its time on audits and on checks of gradients.
    needs_workers: float  # This share of the versions said that more computers would help.
    founder_warnings: tuple[str, ...]


def pace_of(gpu: str) -> Pace:
    pace = sharing.pace_of(CASE, gpu)[0]
    card = pace.card
    times = {name: getattr(card, name) / FASTER for name in card.__struct_fields__ if name.endswith("_s")}
    return replace(
        pace,
        card=replace(card, **times),
        encode_s=pace.encode_s / FASTER,
        engine_start_s=ENGINE_START_MINUTES * MINUTE_S,
        delta_bytes=pace.delta_bytes * sharing.SMALLER // SMALLER,
        part_bytes=pace.part_bytes * sharing.SMALLER // SMALLER,
    )


def comings_and_goings(num_volunteers: int, minutes: int, rng: random.Random) -> Iterator[Event]:
    """Yield the volunteers' arrival, and then each replacement. The founder is node 0."""
    online = list(range(1, 1 + num_volunteers))
    for place, node in enumerate(online):
        yield Join(MINUTE_S * (JOIN_AT_MINUTE + JOINING_MINUTES * place / num_volunteers), node)
    gap_minutes = 60 / (REPLACED_PER_HOUR * num_volunteers)
    for number in range(1, int((minutes - JOINING_MINUTES) / gap_minutes) + 1):
        at = MINUTE_S * (JOIN_AT_MINUTE + JOINING_MINUTES + number * gap_minutes)
        yield Kill(at, online.pop(rng.randrange(num_volunteers)))
        online.append(num_volunteers + number)
        yield Join(at, online[-1])


def scenario_of(num_volunteers: int, minutes: int, seed: int) -> Scenario:
    learner = sharing.recipe_of(CASE).learner
    learning = {key: getattr(learner, key) for key in (*sharing.SIMULATED_KEYS, "committee")}
    learning["longest_wait_s"] /= FASTER
    events = tuple(comings_and_goings(num_volunteers, minutes, random.Random(seed))) if num_volunteers else ()
    num_nodes = 1 + sum(isinstance(event, Join) for event in events)
    bytes_per_mbit = FASTER * 1e6 / 8 / SMALLER
    return Scenario(
        num_nodes=num_nodes,
        duration_s=MINUTE_S * (JOIN_AT_MINUTE + minutes) + 600,
        seed=seed,
        conditions=Conditions(latency_s=sharing.ONE_WAY_S / FASTER, jitter_s=0.002),
        events=events,
        pace=pace_of("3060"),
        paces={0: pace_of("4090")},
        learning=Learning(group_size=sharing.GROUP_SIZE, scorers=(0,), is_dictated=True, **learning),
        num_learners=1,
        num_bootstraps=1,
        knows_workers=False,
        polls_rarely=True,
        up=int(CASE.up_mbit * bytes_per_mbit),
        links=dict.fromkeys(range(num_nodes), Link(down=sharing.DOWN_MBIT * bytes_per_mbit)),
    )


def chance_of_reward(equal_share: float, step: int) -> float:
    """Return the chance of a right answer at which about this share of the groups has equal rewards."""
    return max(0.5, equal_share ** (1 / sharing.GROUP_SIZE))


def audit_s(learner: cards.CardLearner, groups: Sequence[Group]) -> float:
    """An audit makes one forward pass for each completion and version."""
    num_passes = sum(len(group.trajectories) * len(group.versions) for group in groups)
    return num_passes * FORWARD_SHARE * learner._pace.card.gradient_s


def span_of(crowd: swarm.Swarm, minute: int, since: float, checking_s: float) -> Span:
    versions = [each for each in crowd.chain() if each.at >= since]
    num_trained = sum(len(each.groups) for each in versions)
    founder = crowd.lives[0]
    standings = (founder.context.trust.standing(crowd.places[node].peer) for node in crowd.lives if node)
    return Span(
        minute=minute,
        teaching=num_trained - int(sum(each.manifest.metrics["equal_reward_groups"] for each in versions)),
        trained=num_trained,
        steps=len(versions),
        generated=sum(each.at >= since for each in crowd.recorder.made.values()),
        discarded=sum(len(each.manifest.screened_out) for each in versions),
        staleness=fmean([each.manifest.metrics["age_mean"] for each in versions] or [0.0]),
        proven=sum(not each.is_new for each in standings),
        resting=sum(life.context.pause.is_resting for life in crowd.lives.values()),
        learners=fmean([len(groups_by_learner(each.manifest)) for each in versions] or [0]),
        checking=checking_s / (MINUTE_S * SPAN_MINUTES),
        needs_workers=fmean([bool(bottleneck.needs_workers(each.manifest.metrics)) for each in versions] or [0]),
        founder_warnings=tuple(each.code for each in founder.status().health),
    )


async def accept_helpers(crowd: swarm.Swarm, num_helpers: int, seed: int) -> None:
    """Keep this many of the volunteers that are online accepted. They offer it as they are chosen."""
    rng = random.Random(seed)
    helpers = crowd.lives[0].context.helpers
    await asyncio.sleep(MINUTE_S * JOINING_MINUTES)
    while True:
        online = {life.context.me: life for node, life in crowd.lives.items() if node}
        others = sorted(online.keys() - helpers.accepted)
        if chosen := rng.sample(others, max(0, num_helpers - len(online.keys() & helpers.accepted))):
            for peer in chosen:
                online[peer].context.pause.limit({"helper": "yes"})
            helpers.sign(swarm.founder_of(seed), crowd.world.clock.unix(), accept=chosen)
        await asyncio.sleep(MINUTE_S * ACCEPT_MINUTES)


def simulate(
    num_volunteers: int,
    minutes: int,
    seed: int,
    look: Callable[[swarm.Swarm, Span], None],
    num_helpers: int = 0,
    equal_share: float = 0.0,
) -> list[Span]:
    checking_s = list[float]()
    takes_s = cards.CardLearner.takes_s

    def timed(learner: cards.CardLearner, request: protocol.Request) -> float:
        took_s = takes_s(learner, request)
        if isinstance(request, protocol.Audit | protocol.Check):
            checking_s.append(took_s)
        return took_s

    async def watch(crowd: swarm.Swarm) -> list[Span]:
        await asyncio.sleep(MINUTE_S * JOIN_AT_MINUTE - crowd.now)
        founder = asyncio.create_task(accept_helpers(crowd, num_helpers, seed))
        spans = []
        for minute in range(SPAN_MINUTES, minutes + 1, SPAN_MINUTES):
            since = crowd.now
            await asyncio.sleep(MINUTE_S * SPAN_MINUTES)
            spans.append(span_of(crowd, minute, since, sum(checking_s)))
            checking_s.clear()
            look(crowd, spans[-1])
        await end_tasks([founder])
        return spans

    with contextlib.ExitStack() as stack:
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(500_000, 50, 100)  # The nodes' objects live long, and collecting would take half of the time.
        stack.enter_context(mock.patch.object(cards.CardLearner, "_audit_s", audit_s))
        stack.enter_context(mock.patch.object(cards.CardLearner, "takes_s", timed))
        stack.enter_context(mock.patch.object(cards, "NUM_TICKS", 8))
        stack.enter_context(mock.patch.object(scripted_engine, "quality", partial(chance_of_reward, equal_share)))
        stack.enter_context(mock.patch.dict(swarm.RARE_POLLS, RARE_S | {"p2prl.learner.loop.POLL_S": LEARNER_POLL_S}))
        for name, factor in SCALED.items():
            module, _, constant = name.rpartition(".")
            value = getattr(importlib.import_module(module), constant)
            stack.enter_context(mock.patch(name, type(value)(value * factor)))
        return swarm.play(scenario_of(num_volunteers, minutes, seed), watch)


COLUMNS = (
    "minute|teaching|speed-up|trained|steps|generated|discarded|staleness|proven|resting|learners|checking|in need"
)


def row_of(span: Span, alone: float) -> str:
    gain = f"{span.teaching} | {span.teaching / alone:.2f}"
    counts = f"{span.trained} | {span.steps} | {span.generated} | {span.discarded} | {span.staleness:.1f}"
    nodes = f"{span.proven} | {span.resting} | {span.learners:.0f}"
    return f"| {span.minute} | {gain} | {counts} | {nodes} | {span.checking:.0%} | {span.needs_workers:.0%} |"


@benchmark
@click.option("--volunteers", default=100, type=click.IntRange(1), help="How many are online at a time.")
@click.option("--helpers", default=0, type=click.IntRange(0), help="How many of them compute gradients.")
@click.option("--equal", default=0, type=click.IntRange(0, 99), help="The percentage of groups with equal rewards.")
@click.option("--minutes", default=90, type=click.IntRange(SPAN_MINUTES), help="How long they are watched.")
@click.option("--seed", default=0, help="Decides who leaves, and the network's jitter.")
def crowd(report: Report, volunteers: int, helpers: int, equal: int, minutes: int, seed: int) -> None:
    """Simulate how many more groups with a gradient a crowd of volunteers gives a public run."""
    if helpers > volunteers:
        raise click.BadParameter("there can't be more helpers than volunteers", param_hint="--helpers")
    alone = fmean(span.teaching for span in simulate(0, LONE_MINUTES, seed, lambda *_: None, 0, equal / 100))
    report.say(f"alone, {alone:.1f} groups have a gradient in {SPAN_MINUTES} minutes")

    def look(_: swarm.Swarm, span: Span) -> None:
        report.say(f"{row_of(span, alone)} {span.founder_warnings}")

    spans = simulate(volunteers, minutes, seed, look, helpers, equal / 100)
    if report.as_json:
        report.print_json({"equal": equal, "helpers": helpers, "seed": seed, "alone": alone, "spans": spans})
        return
    click.echo(f"| {COLUMNS.replace('|', ' | ')} |")
    click.echo("|" + "---:|" * len(COLUMNS.split("|")))
    for span in spans:
        click.echo(row_of(span, alone))
