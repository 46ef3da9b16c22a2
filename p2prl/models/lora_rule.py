"""The recipe's LoRA settings, for the processes that load adapters. No torch."""

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from p2prl.recipe.sections import LearnerSection


class Lora(msgspec.Struct, frozen=True):
    """`targets`: names of linear layers. The update of a weight is `scale` times B A."""

    rank: int
    alpha: float
    targets: tuple[str, ...]

    @property
    def scale(self) -> float:
        return self.alpha / self.rank


def lora_of(learner: "LearnerSection") -> Lora | None:
    """Return None where all weights are trained."""
    if learner.training != "lora":
        return None
    return Lora(learner.lora.rank, learner.lora.alpha, learner.lora.targets)
