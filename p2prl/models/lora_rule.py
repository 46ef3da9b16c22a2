"""The recipe's LoRA settings, for the processes that load adapters. No torch."""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from p2prl.recipe import Recipe
from p2prl.recipe.sections import ALL_LINEAR, LINEAR_LAYERS, LearnerSection

FEED_FORWARD = frozenset(("gate_proj", "up_proj", "down_proj", "w1", "w2", "w3"))


class Lora(msgspec.Struct, frozen=True):
    """`targets`: names of linear layers. The update of a weight is `scale` times B A."""

    rank: int
    alpha: float
    targets: tuple[str, ...]
    random_residuals: bool = False  # how merged weights are rounded; see `models/lora.py`

    @property
    def scale(self) -> float:
        return self.alpha / self.rank


def all_linear(linear_names: Collection[str], shapes: Mapping[str, Sequence[int]]) -> set[str]:
    """Return the names that "all-linear" means, of a model's inner linear layers. `shapes`: of all its parameters.

    It leaves out what would not train well or not load in peft: routers; the feed-forward layers of a model with stacked
    experts, which peft takes for the experts; and the `out_proj` of Mamba layers, which their fused kernels never call.
    """
    left_out = {"gate", "router"}
    if any(is_stack_of_experts(name, shape) for name, shape in shapes.items()):
        left_out |= FEED_FORWARD
    if any(name.endswith(".D") for name in shapes):  # Mamba's skip parameter
        left_out.add("out_proj")
    return set(linear_names) - left_out


def is_stack_of_experts(name: str, shape: Sequence[int]) -> bool:
    return len(shape) == 3 and "expert" in name


def target_names(targets: Sequence[str], linear_names: Collection[str], automatic: Collection[str]) -> set[str]:
    """Return the layer names that a recipe's targets select.

    `automatic`, the model's `all_linear`, replaces "all-linear", and the default list if the model lacks any of its layers.
    """
    default_misses = set(targets) == set(LINEAR_LAYERS) and not set(targets) <= set(linear_names)
    return set(automatic) if ALL_LINEAR in targets or default_misses else set(targets)


def targets_warning(learner: LearnerSection) -> str:
    """Return a warning of names beside "all-linear", or "". `recipe new` writes such a list out in full."""
    ignored = sorted(set(learner.lora.targets) - {ALL_LINEAR})
    if learner.training != "lora" or ALL_LINEAR not in learner.lora.targets or not ignored:
        return ""
    return (
        f'LoRA adapts only the layers of "{ALL_LINEAR}", and {", ".join(ignored)} beside it adds none. To train more, '
        "name every layer in learner.lora.targets of a new recipe"
    )


def lora_of(recipe: Recipe) -> Lora | None:
    """Return None where all weights are trained."""
    if recipe.learner.training != "lora":
        return None
    lora = recipe.learner.lora
    return Lora(lora.rank, lora.alpha, lora.targets, random_residuals=recipe.merges_with_residuals)
