"""`bin/bench scale`: how a node's traffic grows with the number of nodes.

In: sizes of swarms. Out: bytes a second by kind for an ordinary node and for the leader, versions an hour, how long a
version takes to reach all, how much is drawn for nothing, how long the swarm waits after its leader's death; for each figure
the power of the number of nodes by which it grows, and what this curve gives for 10,000 nodes.

The nodes' real loops run in virtual time (`tests/sim`), in a swarm whose founder named four learners. Each size runs idle,
where no engine ever finishes a group, and with a real model, whose step takes 10 s. A tiny one needs 0.8 s a step.

Bytes are counted as on a node's page, sent and received: one copy of each gossiped message, and one of the directory for each
reading. "On the line" adds what the network process, p2pd, exchanges with its peers for each message: see `wire_costs`.
"""

import math
import statistics
import time
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet

import click
import msgspec
import psutil

from benchmarks.harness.report import Report, benchmark
from benchmarks.traffic import idle_nodes
from p2prl.peers.record_exchange import RENEW_S
from tests.sim.life import Place
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import LEADER, Kill, Learning, Pace, Scenario
from tests.sim.swarm import SAMPLE_S, run
from tests.sim.trace import Trace

WARM_UP_S = 75.0  # until all have met, also in a large swarm, and leader and standby are warm
LEARNER_START_S = 30.0
AFTER_DEATH_S = 10.0  # watched after the leader's death, beside one step
NUM_LEARNERS = 4  # whom the founder named
MIN_NODES = NUM_LEARNERS + 1
PAYLOADS = frozenset({"group", "weights"})  # everything else is control traffic
HEADER_SHARE = 0.22  # of the bytes of groups, which come with their announcements here: 144 of 657
GOSSIPED = frozenset({"lease", "news", "opinion", "signed_chain"})
GOSSIP_COPIES, GOSSIP_BYTES, CALL_BYTES = 16, 4500, 620  # of a message's bytes; for each message; for each call
LONG_TOPIC_BYTES = 1300  # more for each message, on a topic that has the whole id of the swarm in its name
NETWORK = Conditions(latency_s=0.04, jitter_s=0.03)
LEARNING = Learning(group_size=2, groups_per_step=32, longest_wait_s=5.0, max_age=16, max_in_flight=32)
STATES = {
    "idle": Pace(generate_s=1e9),
    "real model": Pace(generate_s=20.0, step_s=10.0, learner_start_s=LEARNER_START_S),
    "tiny model": Pace(generate_s=4.0, learner_start_s=LEARNER_START_S),
}

P2PD = "all control, on the line"
FULL = 1000
FAR = 10_000  # nodes, for which the fitted curves are read
Rates = dict[str, float]


class Look(msgspec.Struct, frozen=True):
    """All nodes at one moment: bytes moved since their start by kind, who leads, their calls, and what this process used."""

    at: float
    moved: dict[int, dict[str, float]]
    leaders: frozenset[int]
    calls: dict[int, int] = {}
    drawn: int = 0  # groups
    cpu_s: float = 0.0
    memory_bytes: int = 0


class Row(msgspec.Struct, frozen=True):
    """`follow_s` is the median time until every node holds a new version; None without one, or if most never spread.

    `in_vain` is the share of all groups drawn so far that no step used and that no longer wait for one. It says little
    in a run of fewer versions than `max_age`, in which no group grows too old.
    """

    nodes: int
    state: str  # of `STATES`
    seconds: float
    ordinary: Rates
    leader: Rates
    versions_per_hour: float
    follow_s: float | None
    drawn_per_s: float = 0.0
    in_vain: float = 0.0
    takeover_s: float | None = None  # from the leader's death to the next version
    leader_calls_per_s: float = 0.0  # made and answered
    cpu_ms: float = 0.0  # of one node in a virtual second
    memory_mb: float = 0.0  # of one node
    learner: float = 0.0  # bytes a second of control traffic on the line, the mean of the learners that don't lead


def _sizes(_ctx: click.Context, _parameter: click.Parameter, value: str) -> tuple[int, ...]:
    if not value and _parameter.name == "real":
        return ()
    try:
        sizes = tuple(sorted({int(word) for word in value.split(",")}))
    except ValueError:
        sizes = (0,)
    if sizes[0] < MIN_NODES:
        raise click.BadParameter(f"{value!r} is no list like 10,30,100 of at least {MIN_NODES} nodes each")
    return sizes


@benchmark
@click.option(
    "--nodes", callback=_sizes, metavar="N,N", default="10,100,300", show_default=True, help="Sizes of the swarms."
)
@click.option(
    "--state",
    "states",
    type=click.Choice(list(STATES)),
    multiple=True,
    default=("idle", "real model"),
    show_default=True,
    help="What the nodes do; may be repeated. The tiny model takes the longest.",
)
@click.option("--full", is_flag=True, help="Add 1,000 nodes.")
@click.option(
    "--real", callback=_sizes, metavar="N,N", default="", help="Also start so many real nodes, and let them idle."
)
@click.option(
    "--seconds", type=click.FloatRange(min=1), default=50.0, show_default=True, help="Virtual seconds to measure."
)
def scale(
    report: Report, nodes: tuple[int, ...], seconds: float, states: tuple[str, ...], full: bool, real: tuple[int, ...]
) -> None:
    """How a node's traffic grows with the swarm, in virtual time."""
    nodes = (*nodes, *[FULL] * full)
    saved = report.home.cache / "bench" / "scale.jsonl"
    saved.parent.mkdir(parents=True, exist_ok=True)
    rows: dict[str, list[Row]] = {state: [] for state in states}
    empty_bytes = psutil.Process().memory_info().rss
    for size in nodes:
        for state, mine in rows.items():
            report.say(f"{size} nodes, {state}, for {seconds:g} virtual seconds")
            mine.append(measure(size, seconds, state, empty_bytes))
            with saved.open("ab") as file:
                file.write(msgspec.json.encode(mine[-1]) + b"\n")
    report.say(f"every row is kept in {saved}")
    idle = tuple(idle_nodes.measure(real, RENEW_S, report.say)) if real else ()
    if report.as_json:
        fitted = {state: exponents(mine) for state, mine in rows.items()}
        report.print_json(report.content([]) | {"rows": rows, "exponents": fitted, "real": idle})
    else:
        for state, mine in rows.items():
            print_table(state, mine)
        for row in idle:
            click.echo(f"{row.nodes} real idle nodes: {row.ordinary:,.0f} B/s each, the leader {row.leader:,.0f} B/s")


def measure(nodes: int, seconds: float, state: str, empty_bytes: int) -> Row:
    """Run one swarm. `empty_bytes` is the memory of this process before the first one."""
    warm_up_s, looks = WARM_UP_S, list[Look]()  # the first and the last look at the measured time
    dies_at = warm_up_s + seconds

    def watch(now: float, places: Sequence[Place]) -> None:
        if warm_up_s <= now < dies_at and (not looks or now >= dies_at - SAMPLE_S):
            looks[1:] = [look(now, places)]

    works, pace = state != "idle", STATES[state]
    scenario = Scenario(
        nodes, dies_at + (AFTER_DEATH_S + pace.step_s) * works, 1, NETWORK, events=(Kill(dies_at, LEADER),),
        pace=pace, learning=LEARNING, num_learners=NUM_LEARNERS, lets_rest=False,
    )  # fmt: skip
    trace = run(scenario, watch)
    first, last = looks
    span_s = last.at - first.at
    published = [step for step in trace.chain if first.at <= step.at < last.at]
    leaders = first.leaders & last.leaders
    delays = [follow_s(trace, step.step, step.at, nodes) for step in published]
    middle = statistics.median(delays) if delays else math.inf
    return Row(
        nodes=nodes,
        state=state,
        seconds=span_s,
        ordinary=rates(first, last, set(first.moved) - set(range(NUM_LEARNERS))),
        leader=rates(first, last, leaders),
        versions_per_hour=3600 * len(published) / span_s,
        follow_s=middle if math.isfinite(middle) else None,
        drawn_per_s=(last.drawn - first.drawn) / span_s,
        in_vain=trace.in_vain,
        takeover_s=trace.takeover_s(*trace.falls) if works else None,
        leader_calls_per_s=sum(last.calls[node] - first.calls[node] for node in leaders) / span_s,
        cpu_ms=1000 * (last.cpu_s - first.cpu_s) / span_s / nodes,
        memory_mb=(last.memory_bytes - empty_bytes) / 1e6 / nodes,
        learner=rates(first, last, set(range(NUM_LEARNERS)) - leaders)[P2PD],
    )


def look(now: float, places: Sequence[Place]) -> Look:
    parts, moved, calls, gossiped = {}, {}, {}, {}
    for place in places:
        if place.life is not None and (node := place.life.world.network.node(place.peer)):  # else it starts still
            parts[place.number], calls[place.number] = place.life.stores, node.num_calls
            gossiped[place.number] = node.num_gossiped
    for number, each in parts.items():
        traffic = each.context.transport.traffic()
        kinds = traffic.sent.keys() | traffic.received.keys()
        found = {kind: traffic.sent.get(kind, 0) + traffic.received.get(kind, 0) for kind in kinds}
        moved[number] = found | {P2PD: p2pd_bytes(found, calls[number], gossiped[number])}
    leaders = frozenset(number for number, each in parts.items() if each.leadership.leads)
    num_calls, drawn = {number: each.total() for number, each in calls.items()}, sum(p.totals().made for p in places)
    return Look(now, moved, leaders, num_calls, drawn, time.process_time(), psutil.Process().memory_info().rss)


def p2pd_bytes(moved: Mapping[str, int], num_calls: Mapping[str, int], num_gossiped: Mapping[str, int]) -> float:
    """Return what p2pd exchanges with its peers for control traffic."""
    control = {kind: num_bytes for kind, num_bytes in moved.items() if kind not in PAYLOADS}
    control["headers"] = round(HEADER_SHARE * moved.get("group", 0))
    messages = sum((GOSSIP_COPIES if kind in GOSSIPED else 1) * num_bytes for kind, num_bytes in control.items())
    from p2prl.network.libp2p.pubsub import SHORT  # imports hivemind, which the other benchmarks do without

    gossip = sum((GOSSIP_BYTES + LONG_TOPIC_BYTES * (kind not in SHORT)) * n for kind, n in num_gossiped.items())
    return messages + gossip + CALL_BYTES * sum(count for kind, count in num_calls.items() if kind not in PAYLOADS)


def rates(first: Look, last: Look, nodes: AbstractSet[int]) -> Rates:
    """Bytes a second by kind, the mean of `nodes`."""
    kinds = sorted({kind for node in nodes for kind in last.moved[node]})
    span_s = last.at - first.at
    return {
        kind: statistics.fmean(last.moved[node].get(kind, 0) - first.moved[node].get(kind, 0) for node in nodes)
        / span_s
        for kind in kinds
    }


def follow_s(trace: Trace, step: int, published_at: float, nodes: int) -> float:
    """Seconds until all nodes hold this step or a later one; infinite when one never did."""
    arrived: dict[int, float] = {}
    for move in trace.heads:
        if move.step >= step:
            arrived.setdefault(move.node, move.at)
    return max(arrived.values()) - published_at if len(arrived) == nodes else math.inf


def figures(row: Row) -> Rates:
    """Return a row's figures under the names of the table."""
    found = {}
    for node, moved in (("ordinary node", row.ordinary), ("leader", row.leader)):
        if moved:
            found[f"{node}, B/s: all control"] = sum(
                rate for kind, rate in moved.items() if kind not in {*PAYLOADS, P2PD}
            )
            found |= {f"{node}, B/s: {kind}": rate for kind, rate in moved.items()}
    found[f"another learner, B/s: {P2PD}"] = row.learner
    found["leader: calls a second"] = row.leader_calls_per_s
    found["processor time of a node, ms a second"] = row.cpu_ms
    found["memory of a node, MB"] = row.memory_mb
    found["versions an hour"] = row.versions_per_hour
    found["groups drawn a second"] = row.drawn_per_s
    found["groups drawn for nothing, %"] = 100 * row.in_vain
    if row.follow_s is not None:
        found["seconds until all follow a version"] = row.follow_s
    if row.takeover_s is not None:
        found["seconds from a leader's death to the next version"] = row.takeover_s
    return {figure: value for figure, value in found.items() if value > 0}


def exponents(rows: Sequence[Row]) -> Rates:
    """Return the exponent of every figure's curve."""
    return {figure: exponent for figure, (exponent, _) in curves(rows).items()}


def curves(rows: Sequence[Row]) -> dict[str, tuple[float, float]]:
    """Fit figure = e ** c * nodes ** exponent for every figure that two rows have; return (exponent, c)."""
    points: dict[str, list[tuple[float, float]]] = {}
    for row in rows:
        for figure, value in figures(row).items():
            points.setdefault(figure, []).append((math.log(row.nodes), math.log(value)))
    lines = {
        figure: statistics.linear_regression(*zip(*found, strict=True))
        for figure, found in points.items()
        if len(found) > 1
    }
    return {figure: (line.slope, line.intercept) for figure, line in lines.items()}


def shown(value: float) -> str:
    return f"{value:,.{0 if value >= 10 else 1}f}"


def print_table(state: str, rows: Sequence[Row]) -> None:
    """Print one table in Markdown."""
    click.echo(f"\n| {state} | {' | '.join(f'{row.nodes} nodes' for row in rows)} | exponent | at {FAR:,} |")
    click.echo("|---|" + "---:|" * (len(rows) + 2))
    columns, fitted = [figures(row) for row in rows], curves(rows)
    for figure in dict.fromkeys(figure for column in columns for figure in column):
        values = [shown(column[figure]) if figure in column else "" for column in columns]
        exponent, constant = fitted.get(figure, (math.nan, math.nan))
        ends = (f"{round(exponent, 1) + 0:.1f}", shown(math.exp(constant) * FAR**exponent)) if figure in fitted else ()
        click.echo(f"| {' | '.join((figure, *values, *(ends or ('', ''))))} |")
