"""`bin/bench faults`: search for faults of the protocol in simulated swarms, seed by seed."""

import json
import re
import time
from pathlib import Path

import click
import msgspec

BROKEN = 1


def _parse_seeds(ctx: click.Context, option: click.Parameter, text: str) -> range:
    found = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", text)
    if found is None or int(found[2] or found[1]) < int(found[1]):
        raise click.BadParameter(f"{text!r} is no range of seeds; write FIRST..LAST, like 0..99, or one number")
    return range(int(found[1]), int(found[2] or found[1]) + 1)


def _finds_mutants(as_json: bool) -> bool:
    """Each scenario must pass as it is, and break the expected invariant with a bug planted."""
    from tests.sim.fault_search import Result, check
    from tests.sim.mutants import MUTANTS, SCENARIOS

    def tell(name: str, result: Result, is_right: bool) -> bool:
        found = "; ".join(map(str, result.violations)) or "nothing found"
        row = {"mutant": name, "as_expected": is_right, "violations": result.violations}
        click.echo(json.dumps(row) if as_json else f"{'ok' if is_right else 'WRONG':<6}{name}: {found}")
        return is_right

    outcomes = []
    for name, scenario in SCENARIOS.items():
        result = check(scenario)
        outcomes.append(tell(f"no bug ({name})", result, not result.violations))
    for name, mutant in MUTANTS.items():
        result = mutant.search()
        outcomes.append(tell(name, result, mutant.invariant in (each.invariant for each in result.violations)))
    return all(outcomes)


@click.command()
@click.option("--seeds", default="0..99", show_default=True, metavar="FIRST..LAST", callback=_parse_seeds)
@click.option("--minutes", type=click.FloatRange(min=0, min_open=True), help="Begin no seed after so much CPU time.")
@click.option("--shrink", "shrinks", is_flag=True, help="Cut each failing scenario down to the faults that matter.")
@click.option(
    "--save", type=click.Path(file_okay=False, path_type=Path), help="Write failing scenarios to this folder."
)
@click.option("--log", "shows_log", is_flag=True, help="Print each scenario and the logs of its nodes.")
@click.option("--mutants", is_flag=True, help="Check the search itself: it must find each of its planted bugs.")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each seed.")
@click.pass_context
def faults(
    ctx: click.Context,
    seeds: range,
    minutes: float | None,
    shrinks: bool,
    save: Path | None,
    shows_log: bool,
    mutants: bool,
    as_json: bool,
) -> None:
    """Run swarms through crashes, partitions, sleep, wrong clocks, bad disks, and failing trainers, graders and judges.

    The exit code is 1 if an invariant breaks. A scenario that is saved in tests/sim/regressions is a test.
    """
    from tests.sim import fault_search

    if mutants:
        ctx.exit(0 if _finds_mutants(as_json) else BROKEN)
    failed = list[int]()
    num_run = 0
    began = time.process_time()
    for seed in seeds:
        seed_began = time.process_time()
        if minutes is not None and seed_began - began >= 60 * minutes:
            break
        scenario = fault_search.scenario_of(seed)
        log = [repr(scenario)]
        result = fault_search.check(scenario, log)
        cpu_s = round(time.process_time() - seed_began, 1)
        num_run += 1
        if shows_log:
            click.echo("\n".join(log), err=as_json)
        if as_json:
            click.echo(json.dumps({"seed": seed, **msgspec.to_builtins(result), "cpu_s": cpu_s}))
        else:
            verdict = "; ".join(map(str, result.violations)) or "ok"
            click.echo(
                f"seed {seed}: {result.num_versions} versions in {result.virtual_s:.0f} s, {cpu_s} s of CPU: {verdict}"
            )
        if not result.violations:
            continue
        failed.append(seed)
        if shrinks:
            scenario = fault_search.shrink(scenario, result.violations[0].invariant)
            click.echo(f"seed {seed} shrinks to {scenario.events}", err=as_json)
        if save is not None:
            save.mkdir(parents=True, exist_ok=True)
            (save / f"seed-{seed}.json").write_bytes(msgspec.json.encode(scenario) + b"\n")
    summary = f"{num_run} seeds in {(time.process_time() - began) / 60:.1f} CPU minutes, {len(failed)} failed"
    click.echo(
        summary + (f". Replay one: bin/bench faults --seeds {failed[0]} --log --shrink" if failed else ""), err=as_json
    )
    if failed:
        ctx.exit(BROKEN)
