"""`bin/bench shop`: SmolLM2-135M-Instruct learns the SQLite example's calls from demonstrations, and its task from rewards.

The two real nodes have their homes in the folder, so an interrupted run goes on where it stopped.
"""

import json
import resource
import shutil
import subprocess
import sys
from pathlib import Path

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG
from benchmarks.harness.report import Report, add_line, benchmark

EXAMPLES = Path(__file__).parents[2] / "configs" / "examples"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SETTINGS = {
    "sampling.max_new_tokens": 64,
    "sampling.group_size": 6,
    "environment.max_turns": 2,
    "environment.max_given_tokens": 128,
    "learner.groups_per_step": 4,
    "learner.learning_rate": 3e-5,
    "learner.max_in_flight": 4,
    "learner.longest_wait_s": 600.0,
    "eval.prompts": 0,
}
NUM_SAMPLES = 2  # of each held-out question
QUESTIONS_A_PRODUCT = 3
HELD_OUT_EVERY = 5  # of the products; the number shares no factor with those of the colours and the names
METRICS = ("reward", "tool_calls", "tool_failures", "age_mean")


class ShopRun(msgspec.Struct, frozen=True):
    versions: int
    settings: dict[str, float]
    score: p2prl.Evaluation  # of the last version's sampled episodes, against those of the warm start
    cpu_s: float  # of the stages that this call ran
    metrics: dict[str, list[float]]  # by step


@benchmark
@click.option("--folder", type=click.Path(path_type=Path), required=True, help="For the models and the nodes' homes.")
@click.option("--versions", default=48, show_default=True, type=click.IntRange(2))
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
def shop(report: Report, folder: Path, versions: int, raw: Path | None) -> None:
    """Train a pretrained model to query a database. A friend's worker samples all episodes, and the learner hosts them."""
    folder = folder.absolute()
    folder.mkdir(parents=True, exist_ok=True)
    _write_data(folder)
    learner = _train(folder, versions)
    steps = [row for row in learner.metrics() if row["step"] > 1]
    run = ShopRun(
        versions=versions,
        settings=SETTINGS,
        score=learner.evaluate(versions, against=1, samples=NUM_SAMPLES),
        cpu_s=sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]),
        metrics={name: [round(row.get(name, 0.0), 3) for row in steps] for name in METRICS},
    )
    if raw:
        add_line(raw, run)
    if report.as_json:
        report.print_json(run)
        return
    score = run.score
    assert score.against and score.difference
    click.echo(
        f"held-out reward: {score.against.reward:.3f} after the warm start, {score.reward:.3f} at version {versions}; "
        f"{score.difference.reward:+.3f} +- {score.difference.standard_error:.3f} on {score.num_prompts} questions"
    )


def _write_data(folder: Path) -> None:
    """The test set has all questions about some of the products."""
    for name in ("shop.py", "shop_demonstrations.py"):
        shutil.copy(EXAMPLES / name, folder)
    (folder / "shop.sqlite").unlink(missing_ok=True)  # a new file has the same bytes each time
    rows = subprocess.check_output([sys.executable, "shop.py"], cwd=folder, text=True).splitlines()
    (folder / "solved.jsonl").write_bytes(
        subprocess.check_output([sys.executable, "shop_demonstrations.py"], cwd=folder)
    )
    with (folder / "shop.jsonl").open("w") as file:
        for number, row in enumerate(rows):
            split = "train" if number // QUESTIONS_A_PRODUCT % HELD_OUT_EVERY else "test"
            print(json.dumps(json.loads(row) | {"split": split}), file=file)


def _recipe(folder: Path, last_version: int) -> Path:
    return p2prl.make_recipe(
        "shop",
        model=MODEL,
        demonstrations=folder / "solved.jsonl",
        train=folder / "shop.jsonl",
        tools=folder / "shop.py",
        rewards=folder / "shop.py",
        reward_files=folder / "shop.sqlite",
        settings=SETTINGS | {"learner.last_version": last_version},
        trust_code=False,
        folder=folder,
        home=folder / "learner",
    )


def _train(folder: Path, versions: int) -> p2prl.Node:
    recipe = _recipe(folder, versions)
    config = CONFIG | {"node.role": "learner"}
    with (
        p2prl.start(recipe, home=folder / "learner", trust_code=True, config=config) as learner,
        p2prl.start(learner.invite(), home=folder / "worker", trust_code=False, config=CONFIG),
    ):
        learner.wait_for_version(versions)
    return learner
