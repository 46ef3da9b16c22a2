"""`bin/bench endurance`: train a recipe to its end on three disturbed nodes, and score the versions that were kept."""

import json
import math
import zlib
from collections import Counter, defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

import click

import p2prl
from benchmarks.endurance.nodes import FOUNDER, Nodes, command, prepare_homes
from benchmarks.endurance.plot import draw
from benchmarks.endurance.records import STALE_AGE, Event, Result, Score, Trained, Usage, groups_by_age, stale_share
from benchmarks.endurance.stretch import EXPORTS, Stretch, exported_versions, read_journal
from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Report, Say, add_line, benchmark, read_lines
from benchmarks.staleness.off_policy_run import settings_of
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError
from p2prl.evaluation.details import MAX_LABELS
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.consent import require_consent
from p2prl.runtime.paths import Home

CURVES = ("step", "reward", "entropy", "lr", "stale_share")
# These are kept for every step, so that a dip can be explained afterwards.
EXPLAINING = ("reward", "eval_reward", "entropy", "lr", "grad_norm", "grad_multiplier", "age_mean", "optimiser_steps")
NUM_POINTS = 100
FILE = click.Path(dir_okay=False, path_type=Path)
PATH = click.Path(path_type=Path, resolve_path=True)


@benchmark
@click.argument("recipe")
@click.argument("folder", type=PATH)
@click.option("--delay", default=20, show_default=True, type=click.IntRange(0), help="Workers' delay, in versions.")
@click.option("--minutes", default=math.inf, help="Stop after this time. The same command goes on later.")
@click.option(
    "--test", type=FILE, help="Score these JSON lines of prompts and answers, in place of the recipe's test set."
)
@click.option("--raw", type=PATH, help="Add the finished run to this file.")
@click.option("--plot", type=PATH, help="Draw the finished run into this image.")
@consent_option
def endurance(
    report: Report,
    recipe: str,
    folder: Path,
    delay: int,
    minutes: float,
    test: Path | None,
    raw: Path | None,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE on three nodes with late rollouts, kill leaders, and send friends away.

    FOLDER keeps the whole run. To go on with another machine, copy it without each home's folder `cache`.
    Restarted nodes import the code anew, so don't edit this checkout during a run.
    """
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    last_version = chosen.learner.last_version
    if not last_version or chosen.learner.counts_rows:
        raise ConfigError(f"{recipe} has no fixed end. Make it with --set learner.last_version=2000, and no --epochs")
    if chosen.learner.founder:
        raise ConfigError(f"{recipe} is a public swarm's, whose workers can't take over. Make it with `recipe new`")
    if delay >= chosen.learner.max_age:
        raise ConfigError(f"all delayed groups would be dropped. Give a --delay below {chosen.learner.max_age}")
    if test and not test.exists():
        raise ConfigError(f"{test} does not exist. Correct --test, or leave it out to score the recipe's test set")
    answers = {row["prompt"]: row["answer"] for row in read_lines(test, dict)} if test else {}
    require_consent(report.home, chosen, recipe, trust_code, Terminal())
    prepare_homes(folder, report.home)
    if last_version not in exported_versions(folder):
        with Processes() as processes:
            nodes = Nodes(processes, folder, recipe, delay)
            Stretch(nodes, folder, last_version, chosen.learner.training == "lora", report.say).run(minutes)
    if last_version not in exported_versions(folder):
        report.say("The run is not finished. The same command continues it.")
        return
    result = _result(chosen, folder, delay, [recipe, *(["--test", str(test)] if test else [])], answers, report.say)
    if raw and result not in read_lines(raw, Result):
        add_line(raw, result)
    if plot:
        draw(result, plot)
    if report.as_json:
        report.print_json(result)
        return
    for version, score in result.scores.items():
        click.echo(f"version {version}: a greedy reward of {score.greedy:.3f}")
    click.echo(f"The last version has a sampled reward of {result.sampled:.3f}.")
    click.echo(f"{stale_share(result.groups_by_age):.0%} of the trained groups were {STALE_AGE} or more versions old.")


def _result(
    recipe: recipes.Recipe, folder: Path, delay: int, task: list[str], answers: dict[str, str], say: Say
) -> Result:
    scores = {}
    for version in (0, *exported_versions(folder)):
        say(f"scoring version {version}")
        scores[version] = _score(_evaluate(folder, version, [*task, "--greedy"]), answers)
    journal = read_journal(folder)
    shares = {each.version: stale_share(Counter(each.ages)) for each in journal if isinstance(each, Trained)}
    metrics = list(p2prl.Node(folder / FOUNDER).metrics())
    rows = (row | {"stale_share": shares.get(int(row["step"]), 0.0)} for row in metrics)
    steps = [row for row in rows if row.keys() >= set(CURVES)]
    size = math.ceil(len(steps) / NUM_POINTS)
    bins = [steps[first : first + size] for first in range(0, len(steps), size)]
    return Result(
        task=recipe.name,
        settings=settings_of(recipe),
        delay=delay,
        groups_by_age=groups_by_age(journal),
        scores=scores,
        sampled=fmean(row["reward"] for row in _evaluate(folder, max(scores), task)),
        validation={int(row["step"]): round(row["eval_reward"], 3) for row in metrics if "eval_reward" in row},
        curves={name: [float(f"{fmean(row[name] for row in part):.4g}") for part in bins] for name in CURVES},
        events=[entry for entry in journal if isinstance(entry, Event)],
        usage=[entry for entry in journal if isinstance(entry, Usage)],
        steps=step_rows(folder / FOUNDER),
    )


def step_rows(home: Path) -> dict[str, list[float | None]]:
    """Return each step's number, its leader's term and the `EXPLAINING` metrics, as columns."""
    versions = read_versions(Home.locate(home))
    records = [row.record for row in versions.curve_table.between(1, versions.head.step)]
    rows = [record.metrics | record.score for record in records]
    return {
        "step": [record.step for record in records],
        "term": [record.version and record.version.term for record in records],
        **{name: [float(f"{row[name]:.3g}") if name in row else None for row in rows] for name in EXPLAINING},
    }


def _evaluate(folder: Path, version: int, options: list[str]) -> list[dict[str, Any]]:
    """Return the scored completions of an exported version, or of the base model. They are kept for a later call."""
    inputs = b" ".join(Path(word).read_bytes() if Path(word).is_file() else word.encode() for word in options)
    kept = folder / f"completions-{version}-{zlib.crc32(inputs):x}.jsonl"
    if not kept.exists():
        out = folder / "completions.jsonl"
        out.unlink(missing_ok=True)
        weights = ["--weights", folder / EXPORTS / str(version)] if version else []
        command(folder / FOUNDER, "eval", *options, *weights, "--trust-code", "--out", out)
        out.rename(kept)
    return [row for row in map(json.loads, kept.read_bytes().splitlines()) if row["reward"] is not None]


def _score(completions: list[dict[str, Any]], answers: dict[str, str]) -> Score:
    """If the answers are a few labels and the prompts have no template, each label gets its own score."""
    rewards = defaultdict[str, list[float]](list)
    for row in completions:
        if row["prompt"] in answers:
            rewards[answers[row["prompt"]]].append(row["reward"])
    labels = sorted(rewards) if len(rewards) <= MAX_LABELS else []
    return Score(fmean(row["reward"] for row in completions), {each: round(fmean(rewards[each]), 3) for each in labels})
