"""`bin/bench merging`: how much of an adapter's update its merged weights keep, and what the random residuals cost."""

import time
from typing import TYPE_CHECKING

import click

from benchmarks.harness.report import Figure, Report, benchmark
from p2prl import recipe as recipes
from p2prl.models.lora_rule import Lora
from p2prl.recipe.sections import ALL_LINEAR

if TYPE_CHECKING:
    from torch import Tensor

STEPS = (1, 10, 30)
RULES = {
    "plain": Lora(16, 32.0, (ALL_LINEAR,)),
    "residuals": Lora(16, 32.0, (ALL_LINEAR,), random_residuals=True),
}


@benchmark
@click.argument("recipe", default="smollm2-sums")
@click.option("--rate", default=1e-5, show_default=True, type=click.FloatRange(0, min_open=True))
def merging(report: Report, recipe: str, rate: float) -> None:
    """Move an adapter of RECIPE's model along one gradient as Adam does, and compare its merged and its exact gain."""
    import torch

    from p2prl.models.load import load_module, load_tokenizer
    from p2prl.models.lora import merge
    from p2prl.models.reference import completion_logprobs
    from p2prl.trainer.model.adapters import adapt

    source = recipes.find(recipe, (report.home.recipes,))[0].model.source
    module = load_module(source, report.home.models, torch.float32)
    tokens = load_tokenizer(source, report.home.models).encode_prompt("17+25=42")
    adapters = adapt(module, RULES["plain"], {}).values()
    generator = torch.Generator().manual_seed(0)
    for adapter in adapters:
        adapter.reset(generator)

    def logprob() -> "Tensor":
        return completion_logprobs(module, tokens[:1], tokens[1:]).double().sum()

    start = logprob()
    directions = [gradient.sign() for gradient in torch.autograd.grad(start, [adapter.b for adapter in adapters])]
    bases = [adapter.target.weight.bfloat16() for adapter in adapters]

    @torch.no_grad()
    def gain(num_steps: int, rule: Lora | None) -> tuple[float, float]:
        """Return the gain in log-probability, and the CPU seconds of the merge. Without a rule, nothing is rounded."""
        started = time.process_time()
        for adapter, base, direction in zip(adapters, bases, directions, strict=True):
            target = adapter.target
            a = adapter.a.bfloat16()
            b = (num_steps * rate * direction).bfloat16()
            if rule:
                target.weight.copy_(merge(base, (a, b), rule, target.transposed))
            else:
                update = adapter.lora.scale * b.float() @ a.float()
                target.weight.copy_(base + (update.t() if target.transposed else update))
        merge_s = time.process_time() - started
        return float(logprob() - start), merge_s

    figures = []
    ratios = []
    for num_steps in STEPS:
        exact, _ = gain(num_steps, None)
        seconds = {}
        for name, rule in RULES.items():
            kept, seconds[name] = gain(num_steps, rule)
            how = f"of a gain of {exact:.3g} nats"
            figures.append(Figure(name=f"{name}_step_{num_steps}", value=100 * kept / exact, unit="%", how=how))
        ratios.append(seconds["residuals"] / seconds["plain"])
    report.finish([*figures, Figure.of(ratios, name="merge_time", unit="x", how="with residuals, over plain")])
