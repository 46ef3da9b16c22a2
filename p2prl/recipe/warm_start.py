"""The supervised steps of a warm start: which demonstrations each takes, and at what rate. Pure."""

import math
import random
from typing import NamedTuple

from p2prl.recipe import Recipe
from p2prl.recipe.sections import AUTO

LORA_RATE = 1e-3
FULL_RATE = 2e-5
MIN_STEPS = 32  # for one epoch, where there are enough demonstrations
MAX_BATCH = 8
MIN_SEEN = 2048  # Fewer demonstrations than this are repeated; benchmarks/learning/word-problems.md has the trials.
MAX_EPOCHS = 3
WARMUP_SHARE = 0.1


class Schedule(NamedTuple):
    num_rows: int
    epochs: int
    batch_size: int
    learning_rate: float

    @property
    def num_steps(self) -> int:
        return self.epochs * math.ceil(self.num_rows / self.batch_size)

    def batches(self, seed: int) -> list[list[int]]:
        """Return the rows of each step, in a new order for each epoch."""
        source = random.Random(seed)
        starts = range(0, self.num_rows, self.batch_size)
        orders = (source.sample(range(self.num_rows), self.num_rows) for _ in range(self.epochs))
        return [order[start : start + self.batch_size] for order in orders for start in starts]

    def rate(self, step: int) -> float:
        """The rate rises for a tenth of the steps, and then falls linearly. The first step is 0."""
        warmup = math.ceil(WARMUP_SHARE * self.num_steps)
        return self.learning_rate * min((step + 1) / warmup, (self.num_steps - step) / (self.num_steps - warmup + 1))


def schedule(recipe: Recipe, num_rows: int) -> Schedule:
    """Fill in what the recipe leaves open."""
    section = recipe.warm_start
    learner = recipe.learner
    # Tiny models, whose weights are all trained, need higher rates, and their recipes have them.
    own_rate = 0.0 if learner.learning_rate == AUTO else learner.learning_rate
    rate = LORA_RATE if learner.training == "lora" else max(FULL_RATE, own_rate)
    return Schedule(
        num_rows=num_rows,
        epochs=section.epochs or min(MAX_EPOCHS, math.ceil(MIN_SEEN / num_rows)),
        batch_size=section.batch_size or max(1, min(MAX_BATCH, num_rows // MIN_STEPS)),
        learning_rate=section.learning_rate or rate,
    )


def template_of(recipe: Recipe) -> str:
    """Return the template of the task's prompts, or "" if it has none, or if the founder's code writes them."""
    is_data = recipe.environment.name.startswith("dataset:") and not recipe.tools.agent
    return str(recipe.environment.params.get("template", "")) if is_data else ""
