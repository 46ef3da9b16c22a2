"""`bin/bench step`: what an optimiser step costs, by its objective. No torch; a child measures each model.

A step is collate, gradient and optimiser of one batch, without writing the version. Its variants:

    plain         a policy-gradient step (`reinforce`) that runs each answer with its prompt, as trainers do: the reference
    plain_shared  the same with one pass over each distinct prompt (`trainer/collate.py`)
    vcpo          a full VCPO step with exact score norms
    naive         VCPO as its authors compute it: one forward and one backward pass an answer
    a3po          A-3PO, sharing prompts as a node does
    recompute     decoupled PPO, which runs the batch once more for its proximal policy; shares prompts too

A ratio is the median of ratios within a round, so that a busy machine slows both sides. Where the machine is so busy that
even this is noise, the same ratio of CPU time, among a figure's details, says more.
"""

import os
from typing import Any

import click
import msgspec

from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Figure, Report, benchmark, median

VARIANTS = ("plain", "plain_shared", "vcpo", "naive", "a3po", "recompute")
PLAIN = "reinforce, each answer run with its prompt (plain); plain_shared: one pass over each distinct prompt"
MB = 1e6


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """At least `min_rounds` are made, and none begins after `max_s`."""

    recipe: str
    num_groups: int
    group_size: int = 8
    prompt_tokens: int
    answer_tokens: int
    num_rounds: int
    min_rounds: int = 3
    max_s: float
    threads: int = 1
    models_cache: str = ""


class Measured(msgspec.Struct, frozen=True):
    """Seconds of each variant by round, by the clock and of CPU time, and the peak memory of each."""

    rounds: tuple[dict[str, float], ...]
    cpu_rounds: tuple[dict[str, float], ...]
    peak_bytes: dict[str, int]
    num_tokens: int
    device: str
    threads: int

    def ratios(self, variant: str, other: str) -> list[float]:
        return [row[variant] / row[other] for row in self.rounds]

    def cpu_ratio(self, variant: str, other: str) -> float:
        return median([row[variant] / row[other] for row in self.cpu_rounds])

    def step_s(self, variant: str) -> float:
        return median([row[variant] for row in self.rounds])


# The built-in policy has room for 64 positions; its batch is that of the demo.
MODELS = {
    "builtin": Plan(recipe="addition", num_groups=32, prompt_tokens=8, answer_tokens=5, num_rounds=15, max_s=60.0),
    "smollm2": Plan(
        recipe="smollm2-chain-sum", num_groups=2, prompt_tokens=64, answer_tokens=64, num_rounds=5, max_s=540.0
    ),
}
VCPO_TARGETS = {"smollm2": 1.20}
A3PO_TARGET = 0.82


@benchmark
@click.option("--model", "models", multiple=True, type=click.Choice(list(MODELS)), help="May be repeated [both].")
@click.option("--rounds", type=click.IntRange(min=1), help="Paired rounds of each model [15, and 5 of smollm2].")
@click.option("--threads", type=click.IntRange(min=1), help="Threads of torch [all cores].")
def step(report: Report, models: tuple[str, ...], rounds: int | None, threads: int | None) -> None:
    """Measure an optimiser step: VCPO with exact score norms, one backward pass an answer, A-3PO, and plain ones.

    With smollm2 it takes about ten minutes on two free cores and 8 GB of memory.
    """
    changes: dict[str, Any] = {"threads": threads or os.cpu_count() or 1, "models_cache": str(report.home.models)}
    if rounds:
        changes |= {"num_rounds": rounds, "min_rounds": min(rounds, 3)}
    found, sections = [], {}
    with Processes() as processes:
        for name in models or MODELS:
            plan = msgspec.structs.replace(MODELS[name], **changes)
            report.say(f"{name}: {plan.num_rounds} rounds of {', '.join(VARIANTS)}, after steps to warm up")
            measured = processes.child("benchmarks.speed.step_run", Measured, plan)
            found += figures(name, plan, measured)
            sections[name] = section(measured)
    report.finish(found, models=sections)


def figures(name: str, plan: Plan, measured: Measured) -> list[Figure]:
    batch = (
        f"{name}, {plan.num_groups} groups of {plan.group_size}, {plan.prompt_tokens} prompt and {plan.answer_tokens} "
        f"answer tokens, float32, {measured.device}, {measured.threads} threads"
    )
    plain = f"a plain step: {PLAIN}"

    def ratio(variant: str, reference: str, how: str, reference_how: str, **more: Any) -> Figure:
        return Figure.of(
            measured.ratios(variant, reference),
            name=f"{name}_{variant}_over_{reference}",
            unit="x",
            how=f"median of rounds, seconds of {how} by those of the reference; {batch}",
            reference=1.0,
            reference_how=reference_how,
            details={"cpu_p50": measured.cpu_ratio(variant, reference)} | more.pop("details", {}),
            **more,
        )

    over_shared = {"over_plain_shared": median(measured.ratios("vcpo", "plain_shared"))}
    over_vcpo = {"over_vcpo": median(measured.ratios("naive", "vcpo"))}
    decoupled = "decoupled PPO, which runs the batch once more for its proximal policy"
    vcpo_target = VCPO_TARGETS.get(name)
    return [
        ratio(
            "vcpo", "plain", "a full VCPO step with exact score norms", plain, target=vcpo_target, details=over_shared
        ),
        ratio("naive", "plain", "VCPO with one backward pass an answer", plain, details=over_vcpo),
        ratio("a3po", "recompute", "an A-3PO step", decoupled, target=A3PO_TARGET),
        Figure(
            name=f"{name}_tokens_per_s",
            value=measured.num_tokens / measured.step_s("vcpo"),
            unit="tokens/s",
            how=f"prompt and answer tokens of the batch by the median VCPO step; {batch}",
            reference=measured.num_tokens / measured.step_s("plain"),
            reference_how=plain,
            num_samples=len(measured.rounds),
            details={variant: measured.num_tokens / measured.step_s(variant) for variant in VARIANTS},
        ),
        Figure(
            name=f"{name}_peak_memory",
            value=measured.peak_bytes["vcpo"] / MB,
            unit="MB",
            how=f"the most that the process held in a VCPO step, with weights, masters and optimiser; {batch}",
            reference=measured.peak_bytes["plain"] / MB,
            reference_how=plain,
            num_samples=len(measured.rounds),
            details={variant: num_bytes / MB for variant, num_bytes in measured.peak_bytes.items()},
        ),
    ]


def section(measured: Measured) -> dict[str, Any]:
    """A model's figures under plain names, for the JSON."""
    pairs = (("vcpo", "plain"), ("naive", "plain"), ("a3po", "recompute"))
    return {
        **{f"{one}_over_{other}": median(measured.ratios(one, other)) for one, other in pairs},
        "vcpo_over_plain_shared": median(measured.ratios("vcpo", "plain_shared")),
        "cpu_time": {f"{one}_over_{other}": measured.cpu_ratio(one, other) for one, other in pairs},
        "plain": PLAIN,
        "step_s": {name: measured.step_s(name) for name in VARIANTS},
        "tokens_per_s": {name: measured.num_tokens / measured.step_s(name) for name in VARIANTS},
        "peak_memory_bytes": measured.peak_bytes,
        "num_rounds": len(measured.rounds),
    }
