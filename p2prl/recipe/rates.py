"""Judge a learning rate that a founder has given. Pure."""

from p2prl.recipe.sections import MAX_AUTOMATIC_RATE, LearnerSection

LOWEST_ADAPTER_RATE = 1e-5  # Lower rates come from recipes for full training.
LARGE = 400e6  # A model with more parameters is trained on GPUs.
HIGHEST_LARGE_RATE = 1e-5  # for RL on all weights of such a model
TO_AUTOMATIC = "Set learner.learning_rate=auto to get a rate that suits the task."


def rate_warning(learner: LearnerSection, num_parameters: int) -> str:
    """Return a warning if the rate looks as if it was meant for another kind of training, and otherwise ""."""
    rate = learner.highest_rate
    if learner.training == "lora" and rate < LOWEST_ADAPTER_RATE:
        return f"This recipe trains a LoRA adapter, which will learn very slowly at a rate of {rate:g}. {TO_AUTOMATIC}"
    is_large = learner.training == "full" and num_parameters > LARGE
    if not learner.has_automatic_rate and rate > (HIGHEST_LARGE_RATE if is_large else 2 * MAX_AUTOMATIC_RATE):
        return (
            f"At a learning rate of {rate:g}, the run may collapse, since RL needs lower rates than supervised "
            f"training. {TO_AUTOMATIC}"
        )
    return ""
