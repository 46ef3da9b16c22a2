"""`bin/bench history`: what the length of a run's history costs a real node, `track` and the page.

Each home gets a synthetic history in the layout of 0.7.0, which its node migrates. The node then trains the built-in model,
while `track` follows it and the page's data is fetched after each version. The tracker discards its rows, so that only
p2prl's own work counts.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import click
import psutil

import p2prl
from benchmarks.harness.report import Figure, Report, benchmark
from p2prl.api.client import Daemon
from p2prl.core.runs import find_run
from p2prl.errors import P2prlError
from p2prl.operations.runs.tracking import Ledger, NewRows

LOCAL = {"swarm.host": "127.0.0.1", "swarm.port": 0, "swarm.ipfs": False, "web.port": 0, "limits.threads": 1}
WARM_UP = 20  # versions
NUM_OPENINGS = 3
PATIENCE_S = 1800.0
PAGE_TARGET_S = 2.0
MEASURES = {
    "daemon": ("ms", "CPU time for each new version, with the page's curves and credit"),
    "track": ("ms", "CPU time to find and prepare what is new, for each version"),
    "page": ("s", "in Chromium, from the request until the curves are drawn; the slowest of three"),
    "runs": ("s", "the tab Runs, which is read after each evaluation"),
    "metrics": ("s", "CPU time of `Node.metrics()`, which returns every step"),
    "first start": ("s", "the daemon's CPU time, with the migration"),
    "memory": ("MB", "of the daemon, resident"),
    "database": ("MB", "on the disk"),
}


@benchmark
@click.option("--short", default=1_000, show_default=True, type=click.IntRange(100), help="Versions of the reference.")
@click.option("--long", default=100_000, show_default=True, type=click.IntRange(100))
@click.option("--versions", default=64, show_default=True, type=click.IntRange(1), help="New versions to measure.")
def history(report: Report, short: int, long: int, versions: int) -> None:
    """The cost of a new version and of the page, after a long and a short history. About 10 minutes."""
    if not shutil.which("chromium"):
        raise P2prlError("this benchmark opens the page in Chromium, which is not on the PATH. Install it")
    reference, measured = (_measure(report, length, versions) for length in (short, long))
    figures = [
        Figure(
            name=name,
            value=measured[name],
            unit=unit,
            how=f"{how}; after {long:,} versions",
            reference=reference[name],
            reference_how=f"after {short:,} versions",
            target=PAGE_TARGET_S if name == "page" else None,
        )
        for name, (unit, how) in MEASURES.items()
    ]
    report.finish(figures)


def _measure(report: Report, length: int, num_versions: int) -> dict[str, float]:
    from tests.long_homes import SCORE_EVERY, write_homes

    with tempfile.TemporaryDirectory(prefix="p2prl-bench-") as name:
        folder = Path(name)
        report.say(f"writing a home with {length:,} versions")
        command = ["--home", "author", "recipe", "new", "sums", "--model", "builtin:addition", "--no-try"]
        subprocess.run([sys.executable, "-m", "p2prl", *command], cwd=folder, capture_output=True, check=True)
        write_homes(folder / "sums.toml", {folder / "home": length}, peak=SCORE_EVERY)
        report.say("starting its node")
        with p2prl.start(folder / "sums.toml", home=folder / "home", config=LOCAL, timeout_s=PATIENCE_S) as node:
            process = psutil.Process(node.pid)
            daemon = Daemon.find(node.home)
            found = {"first start": _cpu_s(process)}
            daemon.post("/api/v1/pause", {"time": "1h"})
            found["page"] = max(_open_page(daemon))
            found["runs"] = median(_request_s(daemon, "runs") for _ in range(NUM_OPENINGS))
            began = time.process_time()
            if len(node.metrics()) <= length:
                raise P2prlError("the migration has lost steps")
            found["metrics"] = time.process_time() - began
            found |= _follow(report, node, daemon, num_versions)
            return found | {
                "memory": process.memory_info().rss / 1e6,
                "database": node.home.database.stat().st_size / 1e6,
            }


def _follow(report: Report, node: p2prl.Node, daemon: Daemon, num_versions: int) -> dict[str, float]:
    process = psutil.Process(node.pid)
    rows = NewRows(node.home)
    ledger = Ledger(node.home.state / "ledger", -1)

    def look() -> float:
        """Do what the page and `track` do after a new version, and return the CPU time of the latter."""
        for route in ("curve", "credit"):
            _request_s(daemon, route)
        began = time.process_time()
        for step, row in rows.read(find_run(node.home).recipe):
            ledger.unsent(step, row)
            ledger.note(step, row)
        return time.process_time() - began

    look()
    report.say("training")
    daemon.post("/api/v1/resume")
    node.wait_for_version(rows.last_step + WARM_UP, timeout_s=PATIENCE_S, progress=False)
    look()
    first = rows.last_step
    began = _cpu_s(process)
    track_s = 0.0
    for step in range(first + 1, first + num_versions + 1):
        node.wait_for_version(step, timeout_s=PATIENCE_S, progress=False)
        track_s += look()
    num_new = rows.last_step - first
    return {"daemon": 1e3 * (_cpu_s(process) - began) / num_new, "track": 1e3 * track_s / num_new}


def _open_page(daemon: Daemon) -> list[float]:
    from playwright.sync_api import sync_playwright

    times = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        for _ in range(NUM_OPENINGS):
            page = browser.new_page()
            code = json.loads(daemon.post("/api/v1/login-code"))["code"]
            began = time.monotonic()
            with page.expect_response("**/api/v1/curve") as reply:
                page.goto(f"{daemon.url}/login#{code}")
            reply.value.body()
            page.wait_for_selector(".plot canvas")
            times.append(time.monotonic() - began)
            page.close()
    return times


def _request_s(daemon: Daemon, route: str) -> float:
    began = time.monotonic()
    daemon.get(f"/api/v1/{route}")
    return time.monotonic() - began


def _cpu_s(process: psutil.Process) -> float:
    return sum(process.cpu_times()[:2])
