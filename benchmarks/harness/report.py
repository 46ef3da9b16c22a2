"""How a benchmark reports: figures beside their references, as a table or as one JSON line (schema 1).

In: a function that measures. Out: a command with the options that all benchmarks share; progress on stderr.

Invariant: a figure and its reference are measured in the same run, so that a busy machine slows both.
"""

import functools
import math
import os
import platform
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from p2prl.runtime.paths import Home

SCHEMA = 1
Say = Callable[[str], None]


class Figure(msgspec.Struct, frozen=True, kw_only=True):
    """One measured value. `target` is its upper bound or, with `at_least`, its lower one."""

    name: str
    value: float
    unit: str
    how: str
    reference: float | None = None
    reference_how: str = ""
    target: float | None = None
    at_least: bool = False
    num_samples: int = 1
    details: dict[str, float] = {}
    broken: str = ""
    """Why the value is worthless although it was measured, e.g. because torch was imported."""

    @classmethod
    def of(
        cls, samples: Sequence[float], *, share: float = 0.5, details: dict[str, float] | None = None, **rest: Any
    ) -> Figure:
        """The median of samples, or another quantile, with their spread among the details."""
        details = spread(samples) | (details or {})
        return cls(value=quantile(samples, share), num_samples=len(samples), details=details, **rest)

    @property
    def met(self) -> bool | None:
        if self.broken:
            return False
        if self.target is None:
            return None
        return self.value >= self.target if self.at_least else self.value < self.target


def quantile(samples: Sequence[float], share: float) -> float:
    """The smallest sample that at least `share` of the samples don't exceed; never interpolated."""
    if not samples:
        raise ValueError("no samples")
    ordered = sorted(samples)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def median(samples: Sequence[float]) -> float:
    return quantile(samples, 0.5)


def spread(samples: Sequence[float]) -> dict[str, float]:
    return {"p50": median(samples), "p95": quantile(samples, 0.95), "min": min(samples), "max": max(samples)}


class Report:
    """Tells a benchmark's progress, then what it found."""

    def __init__(self, home: Home, as_json: bool) -> None:
        self.home, self.as_json = home, as_json
        self._started, self._load = time.monotonic(), _load()

    def say(self, text: str) -> None:
        click.echo(f"[{time.monotonic() - self._started:4.0f} s] {text}", err=True)

    def finish(self, figures: Sequence[Figure], **sections: Any) -> None:
        """Print the figures. `sections` are further parts of the JSON."""
        if self.as_json:
            self.print_json(self.content(figures) | sections)
        else:
            _print_table(figures)

    def content(self, figures: Sequence[Figure]) -> dict[str, Any]:
        """The JSON without its sections; `met` says whether every target was met."""
        rows = {figure.name: {**msgspec.to_builtins(figure), "met": figure.met} for figure in figures}
        for row in rows.values():
            del row["name"]
        return {
            "schema": SCHEMA,
            "figures": rows,
            "met": all(figure.met is not False for figure in figures),
            "machine": {
                "cores": os.cpu_count(), "python": platform.python_version(), "load": self._load, "load_after": _load(),
            },
            "wall_s": time.monotonic() - self._started,
        }  # fmt: skip

    def print_json(self, content: object) -> None:
        click.echo(msgspec.json.encode(content).decode())


def benchmark(measure: Callable[..., None]) -> click.Command:
    """Make a command of a function that takes a `Report` and its own options."""

    @click.option("--home", metavar="DIR", help="The p2prl home whose cache keeps models and studies.")
    @click.option("--json", "as_json", is_flag=True, help="One JSON line instead of a table.")
    @functools.wraps(measure)
    def command(home: str | None, as_json: bool, **options: Any) -> None:
        measure(Report(Home.locate(home), as_json), **options)

    return click.command()(command)


def read_lines[T](path: Path, kind: type[T]) -> list[T]:
    """Return the runs in a file of JSON lines; none if there is no such file."""
    return msgspec.json.Decoder(kind).decode_lines(path.read_bytes()) if path.exists() else []


def add_line(path: Path, run: object) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(run) + b"\n")


def _load() -> list[float]:
    return [round(load, 2) for load in os.getloadavg()]


def _print_table(figures: Sequence[Figure]) -> None:
    """A row for each figure, then how each was measured."""
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    table.add_column("figure", no_wrap=True)
    for name in ("value", "target", "reference", "samples"):
        table.add_column(name, justify="right")
    table.add_column("")
    for figure in figures:
        target = "" if figure.target is None else f"{'>=' if figure.at_least else '<'} {figure.target:g}"
        reference = "" if figure.reference is None else f"{figure.reference:.3g}"
        verdict = {True: "[green]met[/]", False: "[red]missed[/]", None: ""}[figure.met]
        table.add_row(
            figure.name, f"{figure.value:.3g} {figure.unit}", target, reference, str(figure.num_samples), verdict
        )
    console = Console(highlight=False)
    console.print(table)
    for figure in figures:
        reference = f" Reference: {figure.reference_how}." if figure.reference_how else ""
        console.print(f"\n[bold]{figure.name}[/]: {figure.how}.{reference}")
        if figure.broken:
            console.print(f"  [red]{figure.broken}[/]")
