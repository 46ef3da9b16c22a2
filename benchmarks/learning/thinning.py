"""`bin/bench thinning`: whether a committee learns as well as one learner from as much data.

In: a recipe, seeds. Out: the held-out reward of each run, kept in a file from which a study resumes; their means.
"""

import json
import math
import statistics
import tempfile
from pathlib import Path

import click

from p2prl.recipe import find

ARMS = (
    "one",
    "thinned",
    "one-killed",
    "thinned-killed",
    "thinned, same rate",
    "one-killed, empty",
    "whole",
    "a tenth",
)


@click.command()
@click.argument("name", default="addition")
@click.option("--arm", "arms", multiple=True, type=click.Choice(ARMS), default=ARMS[:2])
@click.option("--seeds", default=5)
@click.option("--versions", default=100)
@click.option("--prompts", default=1024, help="Held-out prompts, with four answers each.")
@click.option("--models", type=Path, help="A folder that keeps downloaded models.")
@click.option("--out", type=Path, default="thinning.jsonl", help="Runs that are in this file are not made again.")
def thinning(
    name: str, arms: tuple[str, ...], seeds: int, versions: int, prompts: int, models: Path | None, out: Path
) -> None:
    """Train the recipe NAME with one learner and with a committee, and compare the held-out rewards."""
    from benchmarks.learning.thinning_run import run

    known = [json.loads(line) for line in out.read_text().splitlines()] if out.exists() else []
    rewards: dict[str, list[float]] = {arm: [] for arm in arms}
    for seed in range(seeds):
        for arm in arms:
            key = {"recipe": name, "arm": arm, "seed": seed, "versions": versions, "prompts": prompts}
            if (row := next((row for row in known if key.items() <= row.items()), None)) is None:
                with tempfile.TemporaryDirectory() as folder, out.open("a") as file:
                    row = key | run(find(name)[0], arm, seed, versions, prompts, models or Path(folder), Path(folder))
                    print(json.dumps(row), file=file)
            rewards[arm].append(row["held_out"])
    for arm, found in rewards.items():
        error = statistics.stdev(found) / math.sqrt(seeds) if seeds > 1 else math.nan
        click.echo(
            f"{arm}: {statistics.fmean(found):.3f} +- {error:.3f} ({', '.join(f'{each:.3f}' for each in found)})"
        )
