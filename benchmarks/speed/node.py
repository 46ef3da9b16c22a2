"""`bin/bench node`: how fast a node is here. Starts real daemons on loopback in temporary homes.

One thing is measured at a time; the report's load averages show what else the machine did.
"""

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.processes import Cost, Processes, cost
from benchmarks.harness.report import Figure, Report, Say, benchmark, median, quantile
from benchmarks.speed import commands, rollout
from p2prl import attach
from p2prl.api.client import Daemon
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import LagStatus, Status

READ_S = 0.3
START_S = 90.0
WINDOW_S = 33.0  # longer than the half minute over which a daemon keeps its lags
BUSY_FROM_STEP = 2
MB = 1e6


@benchmark
def node(report: Report) -> None:
    """How fast a node is: commands, join, gossip, event loop, generation, idle cost. About three minutes."""
    with Processes() as processes:
        figures, idle_lag = _quiet(processes, report.say)
        figures.append(_busy(processes, report.say, idle_lag))
        report.say("thirteen p2pd start")
        figures += network_figures(processes.child("benchmarks.traffic.network", dict[str, Any]))
    plan = rollout.SPEED_ONLY
    (measured,) = rollout.measure(plan, report.say).values()
    report.finish([*figures, rollout.speed("generation", plan, measured, target=95.0)])


def _quiet(processes: Processes, say: Say) -> tuple[list[Figure], LagStatus]:
    """The figures of a daemon with nothing to do, and its event loop's lag."""
    say("two relays and a bare hivemind node start")
    first = processes.daemon("relay0", "relay")
    _wait(processes, "relay0", first, lambda status: status.state.now == "working")
    second = processes.daemon("relay1", "relay", attach(processes.root / "relay0").invite())
    _wait(processes, "relay1", second, lambda status: status.swarm.peers_alive > 0)
    bare, _ = processes.background("benchmarks.traffic.bare_hivemind")
    say(f"commands: {commands.NUM_ROUNDS} rounds")
    found = commands.measure(processes.root / "relay1")
    say(f"an idle daemon: {WINDOW_S:.0f} s")
    before, bare_before = cost(second.pid), cost(bare.pid)
    time.sleep(WINDOW_S)
    after, bare_after = cost(second.pid), cost(bare.pid)
    status = _read(processes, "relay1")
    processes.end(second, first, bare)
    idle_cpu = Figure(
        name="idle_cpu",
        value=100 * (after.cpu_s - before.cpu_s) / WINDOW_S,
        unit="% of a core",
        how=f"CPU time of the same tree over {WINDOW_S:.0f} s",
        reference=100 * (bare_after.cpu_s - bare_before.cpu_s) / WINDOW_S,
        reference_how="the bare DHT node and its p2pd over the same seconds",
        target=2.0,
    )
    return [*found, _memory(after, bare_after), idle_cpu], status.lag


def _memory(ours: Cost, bare: Cost) -> Figure:
    torch = any("libtorch" in path for path in ours.mapped)
    return Figure(
        name="idle_memory",
        value=ours.rss_bytes / MB,
        unit="MB",
        how="RSS of the daemon's whole tree with p2pd, role relay, joined to one peer; pages that processes of the tree "
        f"share count for each. torch is {'' if torch else 'not '}mapped in it",
        reference=bare.rss_bytes / MB,
        reference_how="RSS of a process with `import hivemind` and a bare DHT node, with its p2pd",
        target=400.0,
        details={"pss": ours.pss_bytes / MB, "torch_mapped": float(torch)}
        | {name: num_bytes / MB for name, num_bytes in ours.by_process.items()},
    )


def _busy(processes: Processes, say: Say, idle: LagStatus) -> Figure:
    say("a full node starts")
    full = processes.daemon("full", "full")
    before = _wait(processes, "full", full, lambda status: status.training.step >= BUSY_FROM_STEP)
    say(f"a node that generates and trains: {WINDOW_S:.0f} s")
    time.sleep(WINDOW_S)
    after = _read(processes, "full")
    processes.end(full)
    steps = after.training.step - before.training.step
    return Figure(
        name="loop_lag_p99",
        value=1000 * after.lag.p99_s,
        unit="ms",
        how="the daemon's own probe (a sleep of 0.1 s, how much later it ends), last half minute of a full node alone in "
        f"its swarm that made {steps} versions and {after.given.groups - before.given.groups} groups meanwhile",
        reference=1000 * idle.p99_s,
        reference_how="the same of the idle daemon",
        target=50.0,
        num_samples=after.lag.num_samples,
        details={"p50": 1000 * after.lag.p50_s, "max": 1000 * after.lag.max_s, "idle_max": 1000 * idle.max_s},
        broken="" if steps > 0 else "the node made no version meanwhile, so it was not busy",
    )


def _wait(processes: Processes, name: str, process: subprocess.Popen, condition: Callable[[Status], bool]) -> Status:
    deadline = time.monotonic() + START_S
    while True:
        status = read_status(processes.root / name)
        if status is not None and condition(status):
            return status
        if process.poll() is not None or time.monotonic() > deadline:
            raise P2prlError(f"the node {name} did not come up in {START_S:.0f} s: {processes.log_of(name)}")
        time.sleep(READ_S)


def _read(processes: Processes, name: str) -> Status:
    status = read_status(processes.root / name)
    if status is None:
        raise P2prlError(f"the node {name} does not answer: {processes.log_of(name)}")
    return status


def read_status(home: Path) -> Status | None:
    """The daemon's status; None while it does not answer yet."""
    try:
        return Daemon.find(Home.locate(home)).read("/api/v1/status", Status)
    except P2prlError, OSError:
        return None


def network_figures(found: dict[str, Any]) -> list[Figure]:
    """The figures of what `benchmarks.traffic.network` measured, in seconds."""
    pings, reached = ([1000 * seconds for seconds in found[name]] for name in ("pings", "reached"))
    joins: Sequence[dict[str, float]] = found["joins"]
    return [
        Figure.of(
            reached,
            share=0.95,
            name="announcement_p95",
            unit="ms",
            how="from publish until the last of 12 peers has heard it and checked its signature; 13 p2pd, one event loop",
            reference=quantile(pings, 0.95),
            reference_how=f"p95 of {len(pings)} unary round trips between the same peers",
            target=100.0,
            details={"ping_p50": median(pings)},
        ),
        Figure.of(
            [join["all"] for join in joins],
            name="join",
            unit="s",
            how="median; from the start of a new node's network until one of 13 running peers reads its record from the "
            "directory and it has heard an announcement (one a second is sent)",
            reference=median(found["bare_joins"]),
            reference_how="start of a bare hivemind DHT node that joins one, until that one reads what it stored",
            target=3.0,
            details={f"{part}_p50": median([join[part] for join in joins]) for part in ("up", "joined")},
        ),
    ]
