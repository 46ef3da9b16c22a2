"""`bin/bench animals`: real nodes train SmolLM2-135M-Instruct on the example with long completions. It needs the package trl.

The warm start and its evaluation stay in the folder, so a second run shares them.
"""

import contextlib
import math
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG
from benchmarks.harness.report import Report, Say, add_line, benchmark, read_lines
from benchmarks.learning.shop import EXAMPLES, MODEL
from p2prl.errors import ConfigError

SETTINGS = {
    "revision": 2,  # of the stored runs
    "sampling.max_new_tokens": 192,
    "learner.groups_per_step": 2,
    # All nodes share one machine, so none has time to spare.
    "learner.surplus": 1,
    "learner.max_in_flight": 2,
    "eval.prompts": 0,
}
WELL_FORMED = re.compile(r"(The \w+ word is .+ \d\.\n){7}The answer is \d\.")
METRICS = ("reward", "completion_length", "entropy", "age_mean", "lr", "step_kl")


@benchmark
@click.option("--folder", type=click.Path(path_type=Path), required=True, help="For the model and the nodes' homes.")
@click.option("--alone", is_flag=True, help="Train on one node.")
@click.option("--versions", default=16, show_default=True, type=click.IntRange(4))
@click.option("--prompts", default=96, show_default=True, type=click.IntRange(2), help="Held-out problems.")
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
def animals(report: Report, folder: Path, alone: bool, versions: int, prompts: int, raw: Path | None) -> None:
    """Train a pretrained model to count step by step on three nodes, whose leader is killed and comes back."""
    folder = folder.absolute()
    home = folder / f"{'alone' if alone else 'swarm'}-{versions}" / "founder"
    if home.exists():
        raise ConfigError(f"{home.parent} holds an earlier run. Delete it, or give another --folder")
    home.parent.mkdir(parents=True, exist_ok=True)
    recipe = _recipe(folder, home, versions)
    if alone:
        with p2prl.start(recipe, home=home, config=CONFIG) as founder:
            founder.wait_for_version(versions)
    else:
        _train_with_a_crash(recipe, home, versions, report.say)
    before = _evaluate(recipe, home, 0, prompts, folder)
    after = _evaluate(recipe, home, versions, prompts, home.parent)
    steps = [row for row in p2prl.Node(home).metrics() if row["step"]]
    run = {"nodes": 1 if alone else 3, "versions": versions, "before": before, "after": after}
    run["metrics"] = {name: [float(f"{row.get(name, 0.0):.3g}") for row in steps] for name in METRICS}
    if raw:
        add_line(raw, run)
    if report.as_json:
        report.print_json(run)
        return
    for kind in ("all", "well formed"):
        click.echo(f"{kind}: {gain_text(before[kind], after[kind])}")
    click.echo(f"tokens a completion: from {before['score']['mean_tokens']:.0f} to {after['score']['mean_tokens']:.0f}")


def gain_text(before: Sequence[float], after: Sequence[float]) -> str:
    """Compare rewards of 0 or 1 as independent samples, since the well-formed completions belong to different problems."""
    if not before or not after:
        return "no completions to compare"
    error = math.sqrt(sum(fmean(each) * (1 - fmean(each)) / len(each) for each in (before, after)))
    accuracies = " to ".join(f"{fmean(each):.2f} of {len(each)}" for each in (before, after))
    return f"from {accuracies}, a gain of {fmean(after) - fmean(before):.2f} +- {error:.3f}"


def _train_with_a_crash(recipe: Path, home: Path, versions: int, say: Say) -> None:
    with contextlib.ExitStack() as stack:
        founder = stack.enter_context(p2prl.start(recipe, home=home, config=CONFIG))
        friend = stack.enter_context(p2prl.start(founder.invite(), home=home.with_name("friend"), config=CONFIG))
        as_worker = CONFIG | {"node.role": "rollout"}
        stack.enter_context(p2prl.start(founder.invite(), home=home.with_name("worker"), config=as_worker))
        status = friend.wait_for_version(versions // 2)
        leader, standby = (friend, founder) if status.swarm.role == "leader" else (founder, friend)
        say(f"killing the leader at version {status.training.step}")
        os.kill(leader.pid, signal.SIGKILL)
        standby.wait_for_version(min(status.training.step + 2, versions))
        returned = stack.enter_context(p2prl.start(home=leader.home.state.parent, config=CONFIG))
        say("the former leader is back")
        returned.wait_for_version(versions)
        standby.wait_for_version(versions, progress=False)


def _recipe(folder: Path, home: Path, versions: int) -> Path:
    data = folder / "animals.jsonl"
    data.write_bytes(subprocess.check_output([sys.executable, EXAMPLES / "animals.py"]))
    if not (folder / "warm" / "model.safetensors").exists():
        command = [sys.executable, EXAMPLES / "animals_warm_start.py", MODEL, folder / "warm"]
        subprocess.run(command, stdout=sys.stderr, check=True)
    return p2prl.make_recipe(
        "animals",
        model=folder / "warm",
        train=data,
        params={"grader": "regex", "pattern": r"The answer is (\d+)"},
        settings=SETTINGS | {"learner.last_version": versions},
        folder=home.parent,
        home=home,
    )


def _evaluate(recipe: Path, home: Path, version: int, num_prompts: int, folder: Path) -> dict[str, Any]:
    """Return what `p2prl eval` prints, with the rewards of all completions and of the well-formed ones."""
    completions = folder / f"version-{version}-on-{num_prompts}.jsonl"
    printed = completions.with_suffix(".json")
    if not printed.exists():
        options = [f"--version={version}", f"--limit={num_prompts}", f"--out={completions}", "--json"]
        command = [sys.executable, "-m", "p2prl", "--home", home, "eval", recipe, *options]
        printed.write_bytes(subprocess.check_output(command))
    rows = list(read_lines(completions, dict))
    good = [row for row in rows if row["finish_reason"] == "stop" and WELL_FORMED.fullmatch(row["completion"])]
    return {
        "score": msgspec.json.decode(printed.read_bytes()),
        "all": [row["reward"] for row in rows],
        "well formed": [row["reward"] for row in good],
    }
