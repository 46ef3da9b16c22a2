"""How far each precision moves honest tokens from their dictated numbers: the data that `draw_check.LIMITS` are set by.

In: a recipe, a number of groups. Out: by precision, the misses that the shares `RARE` of tokens exceed, and the errors of
log-probs. At each position of some answers, tokens are drawn by many numbers in that precision, and judged in float32.

    python -m benchmarks.audits.draw_limits smollm2-chain-sum 2
"""

import sys

import torch

from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.models.load import load_module, prepare
from p2prl.records import Version
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.runtime.paths import Home
from p2prl.trainer.audits import EPS, LIMITS, RARE

SEED = 5  # of the worker: the error rates are measured with others
NUMBERS = 2000  # for each position


@torch.no_grad()
def distributions(source: str, precision: str, texts: list[tuple[tuple[int, ...], tuple[int, ...]]]) -> torch.Tensor:
    """Return the log-probs [N, V] at all positions of the answers; the logits are float32, as an engine's."""
    wide = load_module(source, Home.locate().models, torch.float32 if precision == "float32" else torch.bfloat16)
    module = ModuleWeights(wide, precision=precision).module
    states = [
        module.base_model(torch.tensor([prompt + answer]))[0][0, len(prompt) - 1 : -1] for prompt, answer in texts
    ]
    return (torch.cat(states).float() @ module.get_output_embeddings().weight.float().T).log_softmax(-1)


def main(name: str, num_groups: int) -> None:
    recipe, cache = plain_recipe(name)[0], Home.locate().models
    files = prepare(recipe.model.source, cache, print)
    sampler = Sampler(recipe, cache, SEED)
    sampler.load(files.weights, Version(0, 0, files.hash))
    groups = [group for group, _ in sampler.draw(range(num_groups), SEED)]
    texts = [(group.prompt_ids, each.completion.token_ids) for group in groups for each in group.trajectories[:3]]
    judge = distributions(recipe.model.source, "float32", texts)
    numbers = ((torch.arange(NUMBERS) + 0.5) / NUMBERS).repeat(len(judge), 1)
    print(f"{len(judge)} positions; misses exceeded by {RARE}; errors of log-probs: median, exceeded by {RARE[-1]}")
    for precision in list(LIMITS)[1:]:
        engine = distributions(recipe.model.source, precision, texts)
        tokens = torch.searchsorted(engine.exp().cumsum(-1), numbers).clamp(max=judge.shape[1] - 1)
        high, own = judge.exp().cumsum(-1).gather(1, tokens), judge.gather(1, tokens)
        low, high, given = (each.logit(EPS) for each in (high - own.exp(), high, numbers))
        misses = torch.maximum(low - given, given - high).clamp(min=0).quantile(1 - torch.tensor(RARE))
        errors = (own - engine.gather(1, tokens)).abs().quantile(torch.tensor([0.5, 1 - RARE[-1]]))
        print(f"{precision:9}", *(f"{each:.3f}" for each in (*misses, *errors)), LIMITS[precision], flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
