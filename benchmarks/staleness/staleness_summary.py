"""Summarise the runs of a staleness study.

In: `Run`s. Out: a row for each objective, delay distribution and age; a table for the terminal.

`behind` compares with the study's first objective at the same age: by how much its reward is higher, over the seeds that
both have. A loss compares with the same objective at age 0, in percent of its mean. Above 0 is worse. Intervals are paired
95 % ones of Student's t over the seeds; None with fewer than two pairs.
"""

import math
from collections.abc import Sequence
from statistics import fmean, stdev

import msgspec

from benchmarks.staleness.staleness import Run


class Row(msgspec.Struct, frozen=True):
    """`..._low` and `..._high` bound the interval of what they are named after; `significant`: the loss's leaves out 0.

    `largest_fall`: by how much a run ended below its own best reward, the largest of all runs.
    """

    objective: str
    law: str
    age: int
    num_seeds: int
    mean: float
    sd: float | None
    loss_vs_fresh_percent: float | None
    loss_low: float | None
    loss_high: float | None
    significant: bool | None
    num_collapsed: int
    behind: float | None
    behind_low: float | None
    behind_high: float | None
    largest_fall: float


def summarise(runs: Sequence[Run]) -> tuple[Row, ...]:
    """Rows in the order in which objectives first appear, then by delay distribution and age."""
    by_place: dict[tuple[str, str, int], dict[int, Run]] = {}
    for run in runs:
        by_place.setdefault((run.objective, run.law, run.age), {})[run.seed] = run
    order = {objective: number for number, objective in enumerate(dict.fromkeys(run.objective for run in runs))}
    places = sorted(by_place, key=lambda place: (order[place[0]], *place[1:]))
    return tuple(
        _row(by_place[place], by_place.get((*place[:2], 0), {}), by_place.get((next(iter(order)), *place[1:]), {}))
        for place in places
    )


def _row(runs: dict[int, Run], fresh: dict[int, Run], first: dict[int, Run]) -> Row:
    rewards = [run.reward_final for run in runs.values()]
    loss, low, high = paired_loss(_pairs(fresh, runs))
    behind, behind_low, behind_high = mean_interval([one - other for one, other in _pairs(first, runs)])
    some = next(iter(runs.values()))
    return Row(
        objective=some.objective,
        law=some.law,
        age=some.age,
        num_seeds=len(runs),
        mean=fmean(rewards),
        sd=stdev(rewards) if len(rewards) > 1 else None,
        loss_vs_fresh_percent=loss,
        loss_low=low,
        loss_high=high,
        significant=None if low is None or high is None else not low <= 0.0 <= high,
        num_collapsed=sum(run.collapsed for run in runs.values()),
        behind=behind,
        behind_low=behind_low,
        behind_high=behind_high,
        largest_fall=max(run.reward_best - run.reward_final for run in runs.values()),
    )


def _pairs(ones: dict[int, Run], others: dict[int, Run]) -> list[tuple[float, float]]:
    """Return the final rewards of both on each seed that both have."""
    return [(ones[seed].reward_final, run.reward_final) for seed, run in others.items() if seed in ones]


def paired_loss(pairs: Sequence[tuple[float, float]]) -> tuple[float | None, float | None, float | None]:
    """(mean, low, high) in percent of the fresh mean, from (fresh, stale) rewards of each seed."""
    base = fmean(fresh for fresh, _ in pairs) if pairs else 0.0
    if not base > 0:
        return None, None, None
    return mean_interval([100.0 * (fresh - stale) / base for fresh, stale in pairs])


def mean_interval(values: Sequence[float]) -> tuple[float | None, float | None, float | None]:
    """Return the mean of the values and the bounds of its 95 % interval."""
    if len(values) < 2:
        return (values[0] if values else None), None, None
    mean = fmean(values)
    from scipy.special import stdtrit  # slow to import, and asked for once

    half = float(stdtrit(len(values) - 1, 0.975)) * stdev(values) / math.sqrt(len(values))
    return mean, mean - half, mean + half


def print_table(rows: Sequence[Row]) -> None:
    """Print Markdown with a line for each objective and a column for each age."""
    ages = sorted({row.age for row in rows})
    _print_line("objective", *(f"age {age}" for age in ages), "seeds", "largest fall", "collapsed")
    _print_line("---", *["---"] * (len(ages) + 3))
    for objective in dict.fromkeys(row.objective for row in rows):
        mine = {row.age: row for row in rows if row.objective == objective}
        seeds = sorted({row.num_seeds for row in mine.values()})
        _print_line(
            f"`{objective}`",
            *(_cell(mine.get(age)) for age in ages),
            " to ".join(map(str, dict.fromkeys((seeds[0], seeds[-1])))),
            f"{max(row.largest_fall for row in mine.values()):.3f}",
            f"{sum(row.num_collapsed for row in mine.values())} of {sum(row.num_seeds for row in mine.values())}",
        )
    print(f"\n*: differs from {rows[0].objective} at the same age, by a paired 95 % interval")


def _print_line(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |")


def _cell(row: Row | None) -> str:
    if row is None:
        return ""
    differs = row.behind_low is not None and row.behind_high is not None and not row.behind_low <= 0 <= row.behind_high
    return f"{row.mean:.3f}" + ("" if row.sd is None else f" +- {row.sd:.3f}") + ("*" if differs else "")
