"""`bin/bench staleness`: which objective survives samplers that lag.

In: objectives, ages, a number of seeds, a delay distribution. Out: a folder with staleness.json, plots and a file for each
run; a table. Stopped at any moment, the same command goes on where it was.

Invariants: a file is written whole or not at all, and counts only when its key is the run's; one study a folder at a
time; no worker outlives the study, not even after kill -9.
"""

import gc
import os
import shutil
import signal
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from multiprocessing import active_children, get_context, parent_process
from pathlib import Path
from typing import Any

import click
import msgspec
from filelock import FileLock, Timeout

from benchmarks.harness.report import Report, Say, add_line, benchmark, read_lines
from benchmarks.staleness import staleness_plots, staleness_summary
from benchmarks.staleness.delay_distributions import LAWS
from benchmarks.staleness.staleness import BASE_RECIPE, NO_MAX_AGE, Run, RunSpec, Settings, Trace, plan, recipe_of
from p2prl.errors import ConfigError, P2prlError

FULL = {
    "objectives": (
        "default", "gepo_vcpo", "gepo_vcpo:weights", "gepo_vcpo:min_variance:baseline_over=all",
        "gepo_vcpo:min_variance:baseline_over=all:weights", "gepo", "vcpo", "a3po", "grpo", "tis",
    ),
    "ages": (0, 8, 16, 32, 64, 128, 256), "seeds": 5, "steps": 300,
}  # fmt: skip
QUICK = {"objectives": ("gepo_vcpo", "gepo", "grpo", "tis"), "ages": (0, 32), "seeds": 2, "steps": 250}
ONE_THREAD = {f"{name}_NUM_THREADS": "1" for name in ("OMP", "MKL", "OPENBLAS", "RAYON")}


class Saved(msgspec.Struct, frozen=True):
    """A finished run's file. `run` and `trace` are the same each time; `wall_s` is not."""

    key: str
    wall_s: float
    run: Run
    trace: Trace


def _split(convert: Callable[[str], Any]) -> Callable[..., tuple | None]:
    """Parse an option that is a list with commas."""

    def parse(_ctx: click.Context, _parameter: click.Parameter, value: str | None) -> tuple | None:
        try:
            return tuple(convert(word) for word in value.split(",")) if value else None
        except ValueError:
            raise click.BadParameter(f"{value!r} is no list of whole numbers like 0,32,64") from None

    return parse


_POSITIVE = click.IntRange(min=1)


@benchmark
@click.option("--quick", is_flag=True, help="A small study, 8 minutes on two cores; other options still count.")
@click.option("--objectives", callback=_split(str.strip), metavar="A,B", help="Names with choices: gepo_vcpo:mean.")
@click.option("--ages", callback=_split(int), metavar="N,N", help="Ages in versions [0,8,16,32,64,128,256].")
@click.option("--seeds", type=_POSITIVE, help="Runs of each kind [5].")
@click.option("--first-seed", type=click.IntRange(min=0), default=0, show_default=True)
@click.option(
    "--recipe", default=BASE_RECIPE, show_default=True, help="The task: its prompts have one right answer each."
)
@click.option("--law", type=click.Choice(LAWS), default="fixed", show_default=True, help="Distribution of delays.")
@click.option("--steps", type=_POSITIVE, help="Optimiser steps of a run [300, with --quick 250].")
@click.option("--groups", type=_POSITIVE, default=32, show_default=True, help="Groups in a step.")
@click.option("--learning-rate", type=float, default=3e-4, show_default=True, help="`default` has its own.")
@click.option("--max-age", type=_POSITIVE, default=NO_MAX_AGE, show_default="no limit", help="Refuse older groups.")
@click.option("--workers", type=_POSITIVE, help="Processes of one thread each [all cores].")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Folder of the results.")
@click.option("--finished", is_flag=True, help="Summarise the runs that are finished, and make none.")
@click.option("--raw", type=click.Path(dir_okay=False, path_type=Path), help="Runs to reuse; new ones are added.")
def staleness(
    report: Report, workers: int | None, out: Path | None, finished: bool, raw: Path | None, **options: Any
) -> None:
    """Which objective survives samplers that lag: trains the built-in policy.

    An objective is `default`, that of new recipes, or a registry name with choices behind colons: mean or min_variance
    (baseline), ess, weights or none (what sizes the step), unclipped, or a key of the recipe's sections objective and
    learner: clip=0.3, versions=300.
    """
    folder = out or report.home.cache / "bench" / "staleness"
    specs, known = specs_of(options), {run.spec: run for run in (read_lines(raw, Run) if raw else ())}
    missing = [spec for spec in specs if spec not in known]
    saved = study(missing, folder, 0 if finished else workers or os.cpu_count() or 1, report.say)
    for each in saved:
        known[each.run.spec] = each.run
        if raw:
            add_line(raw, each.run)
    if not (runs := [known[spec] for spec in specs if spec in known]):
        raise ConfigError(f"{folder} has no finished run of this study")
    rows = staleness_summary.summarise(runs)
    content = {"schema": 1, "runs": runs, "summary": rows}
    write_whole(folder / "staleness.json", msgspec.json.format(msgspec.json.encode(content)))
    try:
        if len(saved) == len(runs):  # reused runs have no traces
            staleness_plots.draw(folder, runs, rows, [each.trace for each in saved])
    except staleness_plots.NoPlots as error:
        report.say(str(error))
    if report.as_json:
        report.print_json(content)
    else:
        staleness_summary.print_table(rows)
        click.echo(f"\nAll results: {folder}")


def specs_of(options: dict[str, Any]) -> tuple[RunSpec, ...]:
    """The runs that the options ask for; the quick or the full study gives what they leave open."""
    chosen = (QUICK if options["quick"] else FULL) | {name: value for name, value in options.items() if value}
    settings = Settings(chosen["steps"], chosen["groups"], chosen["learning_rate"], chosen["max_age"])
    seeds = range(options["first_seed"], options["first_seed"] + chosen["seeds"])
    return plan(chosen["objectives"], chosen["ages"], seeds, chosen["law"], settings, options["recipe"])


def study(specs: Sequence[RunSpec], folder: Path, num_workers: int, say: Say) -> list[Saved]:
    """Make the runs that the folder lacks, and return all. Finished runs stay whatever ends the study.

    Without workers, return the finished ones.
    """
    (folder / "runs").mkdir(parents=True, exist_ok=True)
    try:
        lock = FileLock(folder / ".lock").acquire(timeout=0)
    except Timeout:
        raise ConfigError(f"another study is at work in {folder}; wait for it, or give another --out") from None
    with lock:
        found = {spec: load(spec, folder) for spec in specs}
        missing = [spec for spec, saved in found.items() if saved is None]
        num_found, started = len(specs) - len(missing), time.monotonic()
        if num_found:
            say(f"{num_found} of {len(specs)} runs are finished already")

        def finish(spec: RunSpec, saved: Saved) -> None:
            write_whole(_file(spec, folder), msgspec.json.encode(saved))
            found[spec] = saved
            missing.remove(spec)
            num_done, run = len(specs) - len(missing), saved.run
            left_s = (time.monotonic() - started) / (num_done - num_found) * len(missing)
            say(
                f"{num_done}/{len(specs)} {run.objective} age {run.age} seed {run.seed}: {run.reward_final:.3f} "
                f"(best {run.reward_best:.3f}{', collapsed' if run.collapsed else ''}) in {saved.wall_s:.0f} s; "
                f"{left_s / 60:.0f} minutes left"
            )

        if missing and num_workers:
            _run_all(tuple(missing), num_workers, finish)
        return [saved for saved in found.values() if saved is not None]


def _run_all(specs: Sequence[RunSpec], num_workers: int, finish: Callable[[RunSpec, Saved], None]) -> None:
    with ProcessPoolExecutor(min(num_workers, len(specs)), get_context("spawn"), _start_worker) as pool:
        try:
            pool.submit(_check_objectives, specs).result()  # refused now rather than in an hour
            jobs = {pool.submit(_run, spec): spec for spec in specs}
            for job in as_completed(jobs):
                finish(jobs[job], job.result())
        except BrokenProcessPool:
            raise P2prlError(
                "a worker was killed, perhaps for want of memory. Finished runs are kept: give the same command again, "
                "with fewer --workers"
            ) from None
        finally:
            for worker in active_children():
                worker.terminate()


def _start_worker() -> None:
    """Prepare a worker process: one thread, and an end that leaves no files."""
    os.environ.update(ONE_THREAD)
    memory = Path("/dev/shm")  # a run writes each version's weights
    scratch = tempfile.mkdtemp(prefix="p2prl-staleness-", dir=memory if memory.is_dir() else None)
    tempfile.tempdir = scratch
    parent = parent_process()
    assert parent is not None

    def end(*_signal: object) -> None:
        shutil.rmtree(scratch, ignore_errors=True)
        os._exit(0)

    def end_with_parent() -> None:
        parent.join()
        end()

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its workers
    signal.signal(signal.SIGTERM, end)
    threading.Thread(target=end_with_parent, daemon=True).start()
    import benchmarks.staleness.staleness_run  # noqa: F401

    warnings.simplefilter("ignore")  # many runs, one terminal; what matters is in the results
    gc.collect()
    gc.freeze()  # the libraries' objects stay: looking through them again costs a tenth of a run


def _check_objectives(specs: Sequence[RunSpec]) -> None:
    from p2prl.trainer.objective_options import check_objective

    for spec in {spec.objective: spec for spec in specs}.values():
        check_objective(recipe_of(spec))


def _run(spec: RunSpec) -> Saved:
    from benchmarks.staleness import staleness_run

    started = time.monotonic()
    run, trace = staleness_run.run(spec)
    return Saved(spec.key(), time.monotonic() - started, run, trace)


def load(spec: RunSpec, folder: Path) -> Saved | None:
    """The finished run of exactly this spec; None for a damaged or older file."""
    try:
        saved = msgspec.json.decode(_file(spec, folder).read_bytes(), type=Saved)
    except FileNotFoundError, msgspec.MsgspecError:
        return None
    return saved if saved.key == spec.key() else None


def write_whole(path: Path, data: bytes) -> None:
    staged = path.with_name(f".{path.name}")
    staged.write_bytes(data)
    staged.replace(path)


def _file(spec: RunSpec, folder: Path) -> Path:
    return folder / "runs" / f"{spec.name}.json"
