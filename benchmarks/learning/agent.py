"""`bin/bench agent`: a learner, and a worker that can't import `openai`, train the example of an agent as real nodes."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import click

import p2prl
from benchmarks.harness.homes import CONFIG, new_home
from benchmarks.harness.report import Report, benchmark
from benchmarks.learning.before_after import measure, store_and_print
from p2prl.runtime.paths import Home

EXAMPLE = Path(__file__).parents[2] / "configs" / "examples" / "directory.py"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SETTINGS = {"sampling.max_new_tokens": 6, "learner.groups_per_step": 4, "eval.prompts": 0}
METRICS = ("reward", "episode_turns", "ended_max_new_tokens", "age_mean")


@benchmark
@click.option("--versions", default=15, show_default=True, type=click.IntRange(1))
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the nodes' homes in this new folder.")
def agent(report: Report, versions: int, raw: Path | None, keep: Path | None) -> None:
    """Train SmolLM2-135M under an agent of two turns. The worker samples all episodes, and the learner runs the agent."""
    with tempfile.TemporaryDirectory() as scratch:
        learner = _train(keep.absolute() if keep else Path(scratch), versions)
        store_and_print(report, measure(learner, versions, METRICS, samples=4), raw)


def _train(folder: Path, versions: int) -> p2prl.Node:
    learner_home, worker_home = (new_home(folder / name, Home.locate(None)) for name in ("learner", "worker"))
    data = folder / "directory.csv"
    data.write_bytes(subprocess.check_output([sys.executable, EXAMPLE]))
    recipe = p2prl.make_recipe(
        "directory",
        model=MODEL,
        train=data,
        agent=EXAMPLE,
        settings=SETTINGS | {"learner.last_version": versions},
        trust_code=False,
        folder=folder,
        home=learner_home,
    )
    with p2prl.start(recipe, home=learner_home, trust_code=True, config=CONFIG | {"node.role": "learner"}) as learner:
        with patch.dict(os.environ, PYTHONPATH=_path_without_openai(folder / "site")):
            worker = p2prl.start(learner.invite(), home=worker_home, trust_code=False, config=CONFIG)
        with worker:
            learner.wait_for_version(versions)
            click.echo(f"refused groups: {dict(worker.status().given.refused) or 'none'}", err=True)
            worker.stop(timeout_s=600)  # on a busy core, its engine may still load the last version
    return learner


def _path_without_openai(folder: Path) -> str:
    """Return a PYTHONPATH under which no process finds that package."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text("import sys\n\nsys.modules['openai'] = None\n")
    return os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
