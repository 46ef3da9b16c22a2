"""A lone node, started by a founder's commands. Options are settings of the node, such as rollout.engine=vllm."""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import fmean

import psutil

import p2prl
from benchmarks.gpu.arm import Arm, Figures
from benchmarks.gpu.workload import LEARNING_RATE
from p2prl.errors import P2prlError
from p2prl.runtime.accelerator import first_gpu
from p2prl.telemetry.status import Status

WARM_STEPS = 4  # These compile, and fill the pipeline.
MIN_STEPS = 3
POLL_S = 0.5
LOCAL = {"P2PRL_SWARM__HOST": "127.0.0.1", "P2PRL_SWARM__PORT": "0", "P2PRL_WEB__PORT": "0"}


def new_recipe(arm: Arm, home: Path, source: str, *settings: str) -> Path:
    """Return the file of a new recipe for the arm's workload. The settings of `recipe new` stay, but for the sizes."""
    work = arm.workload
    folder = Path(tempfile.mkdtemp(dir=arm.folder))
    work.write_task(folder)
    values = (
        f"sampling.max_new_tokens={work.max_tokens}", f"learner.groups_per_step={work.num_groups}", "eval.prompts=0",
        "learner.training=lora", f"learner.learning_rate={LEARNING_RATE}", *settings,
    )  # fmt: skip
    task = ["--model", source, "--data", "prompts.jsonl", "--reward", "reward.py:coin", "--no-try"]
    name = "check-" + folder.name.replace("_", "0")
    subprocess.run(
        [*_command(home), "recipe", "new", name, *task, *(f"--set={value}" for value in values)],
        cwd=folder,
        check=True,
        stdin=subprocess.DEVNULL,
    )
    return folder / f"{name}.toml"


def _command(home: Path) -> list[str]:
    return [sys.executable, "-P", "-m", "p2prl", "--home", str(home)]


def node(arm: Arm) -> Figures:
    """A later arm with the same model has the same home, and so measures a second start."""
    home = arm.folder / f"home-{arm.workload.name}"
    is_first_start = not home.exists()
    settings = arm.options
    if arm.memory_share and (total_bytes := first_gpu().total_bytes):
        settings = [f"rollout.memory={int(arm.memory_share * total_bytes)}", *settings]
    arm.say_ready()
    with arm.card():  # A node computes from its start on.
        recipe = new_recipe(arm, home, f"folder:{arm.model}")
        run = [*_command(home), "run", str(recipe), "--trust-code", *(f"--set={each}" for each in settings)]
        process = subprocess.Popen(run, env=os.environ | LOCAL, stdin=subprocess.DEVNULL)
        try:
            return {"is_first_start": is_first_start} | _watch(arm, p2prl.Node(home), process)
        finally:
            children = psutil.Process(process.pid).children(recursive=True) if process.poll() is None else []
            for each in (process, *children):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            for log in home.glob("state/logs/children.log"):
                print(log.read_text(errors="replace")[-20_000:])


def _watch(arm: Arm, node: p2prl.Node, process: subprocess.Popen[bytes]) -> Figures:
    def next_status() -> Status:
        while process.poll() is None:
            time.sleep(POLL_S)
            with suppress(P2prlError):
                return node.status()
        raise RuntimeError(f"the node ended with code {process.returncode}")

    began = time.monotonic()
    while not next_status().given.groups:
        pass
    first_rollout_s = time.monotonic() - began
    while (first := next_status().training.step) < WARM_STEPS or not arm.are_all_ready():
        pass
    first += 1
    ends_at = time.monotonic() + arm.seconds
    reports = {}  # The status has the trainer's metrics of the last step alone.
    while (training := next_status().training).step < first + MIN_STEPS or time.monotonic() < ends_at:
        reports[training.step] = training.last
    before, *steps = [row for row in node.metrics() if row["step"] >= first]
    step_s = (steps[-1]["at"] - before["at"]) / len(steps)
    mean_length = fmean(row["completion_length"] for row in steps)
    return {
        "tokens_s": fmean(report["answers"] for report in reports.values()) * mean_length / step_s,
        "step_s": step_s,
        **{part: fmean(report[part] for report in reports.values()) for part in ("gradient_s", "optim_s", "publish_s")},
        "num_steps": len(steps),
        "mean_length": mean_length,
        "staleness": fmean(row["age_mean"] for row in steps),
        "kl": fmean(row["kl"] for row in steps),
        "first_rollout_s": first_rollout_s,
    }
