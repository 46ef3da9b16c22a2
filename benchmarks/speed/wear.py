"""`bin/bench wear`: what versions cost three real nodes in disk writes, memory and the learner's time.

A leader, its standby and a worker train SmolLM2-135M in full, in small steps. Writes are the kernel's count for a node's
processes, from start to stop. Memory is their anonymous memory plus their files in RAM. An earlier release runs the same
swarm afterwards, as the reference.
"""

import contextlib
import os
import stat
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median

import click
import msgspec
import psutil
import tomlkit

import p2prl
from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Figure, Report, add_line, benchmark
from benchmarks.recipes import plain_recipe
from p2prl import recipe as recipes
from p2prl.errors import P2prlError
from p2prl.models.load import prepare
from p2prl.node.storage.stored_versions import read_versions
from p2prl.recipe import presets
from p2prl.runtime.paths import Home

ROLES = {"leader": "learner", "standby": "learner", "worker": "rollout"}
LOOK_S = 0.1
PATIENCE_S = 900.0  # for the next version
BLOCK_BYTES = 512  # the unit of ru_oublock and st_blocks
WARM_UP = 3  # versions whose times don't count
STAGES = ("gradient_s", "optim_s", "publish_s", "encode_s", "wait_s")


class Run(msgspec.Struct, frozen=True):
    release: str
    versions: int
    state_bytes: int
    delta_bytes: int  # of all versions
    written_bytes: dict[str, int]  # by node
    peak_bytes: dict[str, int]
    outside_gradient_s: float  # a version's median time, without its gradient and the wait for groups
    stages_s: dict[str, float]  # medians
    standby_copies: int


@benchmark
@click.option("--versions", default=30, show_default=True, type=click.IntRange(WARM_UP + 2))
@click.option("--baseline", metavar="PYTHON", help="One that has an earlier release of p2prl, to compare with.")
@click.option("--raw", type=click.Path(path_type=Path), help="Add the runs to this file.")
def wear(report: Report, versions: int, baseline: str | None, raw: Path | None) -> None:
    """Disk writes, memory and the learner's pause, for three real nodes with SmolLM2-135M. About 10 minutes a release."""
    runs: list[Run] = []
    for python, checkpoint_every in ((sys.executable, presets.CHECKPOINT_EVERY), (baseline, 20)):
        if python:
            runs.append(run_swarm(report, python, versions, checkpoint_every))
            if raw:
                add_line(raw, runs[-1])
    report.finish(list(figures(runs[0], runs[1] if baseline else None)), runs=runs)


def figures(now: Run, before: Run | None) -> Iterator[Figure]:
    reference_how = f"release {before.release}" if before else ""
    for node, share in (("worker", 1 / 10), ("leader", 1 / 3), ("standby", 1 / 3)):
        reference = before and before.written_bytes[node] / before.state_bytes
        yield Figure(
            name=f"{node}_writes",
            value=now.written_bytes[node] / now.state_bytes,
            unit="copies",
            how="bytes written from start to stop, in copies of the weights",
            reference=reference,
            reference_how=reference_how,
            target=reference and share * reference,
        )
    reference = before and before.peak_bytes["worker"] / 1e6
    yield Figure(
        name="worker_memory",
        value=now.peak_bytes["worker"] / 1e6,
        unit="MB",
        how="the peak of anonymous memory and files in RAM",
        reference=reference,
        reference_how=reference_how,
        target=reference and reference + now.state_bytes / 1e6,
    )
    # 0.4.0 does not time its optimiser's step apart from publishing, so this release's time is taken off both.
    optimiser_s = now.stages_s["optim_s"]
    reference = before and before.outside_gradient_s - optimiser_s
    yield Figure(
        name="pause",
        value=now.outside_gradient_s - optimiser_s,
        unit="s",
        how="the median time from the optimiser's step to the next gradient, without waiting for groups",
        reference=reference,
        reference_how=reference_how,
        target=reference and reference / 4,
    )


def recipe_text(checkpoint_every: int) -> str:
    document = tomlkit.parse(plain_recipe("smollm2-chain-sum")[1]).unwrap() | {"invite_only": True}
    document["objective"] = presets.HUB_OBJECTIVE
    document["sampling"] |= {"group_size": 4, "max_new_tokens": 24}
    document["learner"] |= {"groups_per_step": 2, "max_age": presets.MAX_AGE, "checkpoint_every": checkpoint_every}
    document["eval"] = {"prompts": 4, "every": 10}
    return tomlkit.dumps(document)


def run_swarm(report: Report, python: str, num_versions: int, checkpoint_every: int) -> Run:
    text = recipe_text(checkpoint_every)
    weights = prepare(recipes.parse(text, "wear").model.source, report.home.models, report.say).weights
    release = subprocess.check_output([python, "-P", "-c", "import p2prl; print(p2prl.__version__)"], text=True).strip()
    with Processes() as processes:
        recipe = processes.root / "wear.toml"
        recipe.write_text(text)
        nodes = {}
        for name, role in ROLES.items():
            home = Home.locate(processes.root / name)
            home.cache.mkdir(mode=0o700, parents=True)
            home.models.symlink_to(report.home.models)
            joined = _invite_of(processes, "leader") if nodes else str(recipe)
            nodes[name] = processes.daemon(name, role, recipe=joined, options=["--yes"], python=python)
        peaks = _watch(report, processes, nodes, num_versions)
        chain = read_versions(Home.locate(processes.root / "leader")).chain  # a stop removes the home
        written = {name: _stop(nodes[name]) for name in reversed(nodes)}
        logs = {name: (processes.root / f"{name}.log").read_text(errors="replace") for name in nodes}
        if any(manifest.learner != chain[0].learner for manifest in chain):
            raise P2prlError(
                "the lead changed during the run, so the nodes can't be compared; run it on a quieter machine"
            )
    timed = chain[WARM_UP:]
    outside = (
        after.published_at - each.published_at - after.metrics["gradient_s"] - after.metrics["wait_s"]
        for each, after in pairwise(timed)
    )
    return Run(
        release=release,
        versions=len(chain),
        state_bytes=weights.stat().st_size,
        delta_bytes=sum(manifest.contents[0].content_bytes for manifest in chain),
        written_bytes=written,
        peak_bytes=dict(peaks),
        outside_gradient_s=median(outside),
        stages_s={stage: median(manifest.metrics[stage] for manifest in timed) for stage in STAGES},
        standby_copies=logs["standby"].count("copied the leader's optimiser"),
    )


def _invite_of(processes: Processes, name: str) -> str:
    """Return a node's invite, once it leads."""
    deadline = time.monotonic() + PATIENCE_S
    while "new leader" not in processes.log_of(name):
        if time.monotonic() > deadline:
            raise P2prlError(f"the first node did not start:\n{processes.log_of(name)}")
        time.sleep(1.0)
    return p2prl.attach(processes.root / name).invite()


def _watch(report: Report, processes: Processes, nodes: dict[str, subprocess.Popen], num_versions: int) -> Counter[str]:
    """Return each node's peak memory, once the leader has made enough versions."""
    leader = p2prl.attach(processes.root / "leader")
    peaks = Counter[str]()
    step = 0
    moved_at = time.monotonic()
    while step < num_versions:
        trees = {name: _tree(node.pid) for name, node in nodes.items()}
        for _ in range(10):
            peaks |= Counter({name: memory_bytes(tree) for name, tree in trees.items()})
            time.sleep(LOOK_S)
        if (newest := leader.status().training.step) > step:
            step = newest
            moved_at = time.monotonic()
            report.say(f"version {step} of {num_versions}")
        if time.monotonic() - moved_at > PATIENCE_S or any(node.poll() is not None for node in nodes.values()):
            raise P2prlError("the swarm has stopped:\n" + "\n".join(map(processes.log_of, nodes)))
    return peaks


def _tree(pid: int) -> list[int]:
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def memory_bytes(pids: list[int]) -> int:
    """Return the anonymous memory of some processes, and the size of the files in RAM that the first one has open."""
    total = 0
    for pid in pids:
        with contextlib.suppress(OSError, StopIteration):  # it has just ended
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            total += next(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon"))
    in_memory = {}
    for path in Path(f"/proc/{pids[0]}/fd").iterdir():
        with contextlib.suppress(OSError):
            if os.readlink(path).startswith("/memfd:") and stat.S_ISREG((file := path.stat()).st_mode):
                in_memory[file.st_ino] = BLOCK_BYTES * file.st_blocks
    return total + sum(in_memory.values())


def _stop(node: subprocess.Popen) -> int:
    """Stop a node as its owner would, and return the bytes that it and its children have written."""
    node.terminate()
    _, status, usage = os.wait4(node.pid, 0)
    node.returncode = os.waitstatus_to_exitcode(status)
    return BLOCK_BYTES * usage.ru_oublock
