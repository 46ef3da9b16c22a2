"""`bin/bench weights`: how small a version's delta is, how fast it is made, applied and fetched. No torch.

A child trains the model with real optimiser steps and measures the delta of each (`weights_run.py`, `deltas.py`). The
first steps after a start flatter: the float32 masters lie on bf16 values then, and must move half a last bit before
anything changes. So the last steps count. Transfers are measured by `transfers.py`.

Invariant: a ratio of seconds is the median of ratios within a step, so that a busy machine slows both sides.
"""

import os
from collections.abc import Sequence
from statistics import fmean
from typing import Any

import click
import msgspec

from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Figure, Report, Say, benchmark, median
from benchmarks.traffic import transfers
from benchmarks.traffic.deltas import SCHEMES, Pair

TARGETS = {1e-6: 0.40, 1e-5: 1.0}  # per cent of the full size
PUBLISHED = "PULSE's scheme as its paper describes it (arXiv 2602.03839), on the same states"


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Steps `first_step` to `num_steps` are measured."""

    recipe: str = "smollm2-chain-sum"
    rates: tuple[float, ...] = (1e-6, 1e-5)
    num_steps: int = 30
    first_step: int = 20
    num_groups: int = 2
    answer_tokens: int = 24
    micro_batch_tokens: int = 1024
    threads: int = 1
    models_cache: str = ""


QUICK = Plan(num_steps=5, first_step=4)


@benchmark
@click.option("--quick", is_flag=True, help="A few optimiser steps; their deltas are smaller than later ones.")
@click.option("--threads", type=click.IntRange(min=1), help="Threads of torch, the codec and zstd [all cores].")
def weights(report: Report, quick: bool, threads: int | None) -> None:
    """How small a version's delta is, how fast it is made, applied and fetched, on SmolLM2 in training.

    It takes about twenty minutes on two free cores, three with --quick, and 6 GB of memory.
    """
    plan = msgspec.structs.replace(
        QUICK if quick else Plan(), threads=threads or os.cpu_count() or 1, models_cache=str(report.home.models)
    )
    moved = transfers.measure(report.say, transfers.QUICK_MIB if quick else transfers.VERSION_MIB)
    pairs = measure(plan, report.say)
    report.finish(
        [*figures(plan, pairs), *transfers.figures(moved)],
        codec=section(plan, pairs),
        transfer=transfers.section(moved),
    )


def measure(plan: Plan, say: Say) -> list[Pair]:
    rates = ", ".join(f"{rate:g}" for rate in plan.rates)
    say(f"codec: {plan.num_steps} optimiser steps of {plan.recipe} at each rate of {rates}")
    with Processes() as processes:
        return processes.child("benchmarks.traffic.weights_run", list[Pair], plan)


def figures(plan: Plan, pairs: Sequence[Pair]) -> list[Figure]:
    """Sizes have targets when the measured steps are those that the targets are for."""
    settled = (plan.num_steps, plan.first_step) == (Plan().num_steps, Plan().first_step)
    steps = f"steps {plan.first_step} to {plan.num_steps} of {plan.recipe}, learning rate"
    found = []
    for rate in plan.rates:
        mine = [pair for pair in pairs if pair.rate == rate]
        values = _summary(mine)
        found.append(
            Figure(
                name=f"delta_share_{rate:g}",
                value=values["delta_share"] * 100,
                unit="%",
                how=f"mean bytes of a delta by those of the bf16 state; {steps} {rate:g}",
                reference=values["pulse_share"] * 100,
                reference_how=PUBLISHED,
                target=TARGETS.get(rate) if settled else None,
                num_samples=len(mine),
                details={name: values[name] for name in ("zstd_share", "xor_zstd_share", "changed", "bits_a_change")},
            )
        )
        found += [
            Figure.of(
                [pair.over_zstd(work) for pair in mine],
                name=f"{name}_over_zstd_{rate:g}",
                unit="x",
                how=f"median of steps, seconds of {name} (hashes and checks included) by the reference's; {steps} "
                f"{rate:g}, {plan.threads} threads",
                reference=1.0,
                reference_how="zstd -3 of the whole state file, with as many threads",
                target=1.0,
                details={"cpu_p50": values[f"{name}_over_zstd_cpu"]},
            )
            for name, work in (("encode", "delta"), ("apply", "apply"))
        ]
    return found


def section(plan: Plan, pairs: Sequence[Pair]) -> dict[str, Any]:
    """The JSON's part `codec`: the figures under plain names, by learning rate."""
    return {
        "recipe": plan.recipe,
        "steps": [plan.first_step, plan.num_steps],
        "threads": plan.threads,
        "rates": {f"{rate:g}": _summary([pair for pair in pairs if pair.rate == rate]) for rate in plan.rates},
    }


def _summary(pairs: Sequence[Pair]) -> dict[str, float]:
    return {
        **{f"{name}_share": fmean(pair.num_bytes[name] / pair.full_bytes for pair in pairs) for name in SCHEMES},
        **{f"{name}_s": median([pair.wall_s[name] for pair in pairs]) for name in (*SCHEMES, "apply")},
        "changed": fmean(pair.num_changed / pair.num_parameters for pair in pairs),
        "bits_a_change": fmean(8 * pair.num_bytes["delta"] / max(pair.num_changed, 1) for pair in pairs),
        "encode_over_zstd": median([pair.over_zstd("delta") for pair in pairs]),
        "apply_over_zstd": median([pair.over_zstd("apply") for pair in pairs]),
        "encode_over_zstd_cpu": median([pair.cpu_s["delta"] / pair.cpu_s["zstd"] for pair in pairs]),
        "apply_over_zstd_cpu": median([pair.cpu_s["apply"] / pair.cpu_s["zstd"] for pair in pairs]),
    }
