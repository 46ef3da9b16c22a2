"""Tell a founder what a setting switches off. Pure."""

from collections.abc import Collection

from p2prl.recipe import Recipe
from p2prl.recipe.rates import entropy_limit, learning_rate

FIXING_THE_RATE = ("learner.learning_rate", "learner.optimiser", "learner.max_step_kl")
EXAMPLE_TOKENS = 10
EXAMPLE_NATS = 0.2  # The entropy of a token, for a model that is fairly sure of its answers.


def lost_recovery(recipe: Recipe, given: Collection[str]) -> str:
    """Return a warning if the `given` keys keep the swarm from undoing a collapse, and otherwise ""."""
    if recipe.undoes_collapses or recipe.learner.founder:
        return ""
    if not recipe.eval.prompts and "eval.prompts" in given:
        return "Without evaluations (eval.prompts), the swarm can neither notice nor undo a collapse."
    keys = [key for key in FIXING_THE_RATE if key in given]
    if recipe.learner.max_step_kl or not keys:
        return ""
    remedy = "set learner.max_step_kl=10" if recipe.learner.optimiser == "adamw" else "use the optimiser adamw"
    return (
        f"Because of {' and '.join(keys)}, the rate is fixed, and the swarm does not undo a collapse. To let it do that, "
        f"and adapt the rate to each batch, {remedy}."
    )


def default_rate_note(recipe: Recipe, num_parameters: int) -> str:
    """Say what the automatic rate would apply in place of the recipe's fixed one."""
    usual = learning_rate(recipe, num_parameters)
    automatic = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"learning_rate": usual})})
    num_tokens = min(EXAMPLE_TOKENS, recipe.max_sampled_tokens)
    entropy = recipe.learner.groups_per_step * recipe.sampling.group_size * num_tokens * EXAMPLE_NATS
    applied = usual * min(1.0, entropy_limit(entropy, automatic))
    return (
        f"Your learning rate is used as given. The automatic one for this kind of training is at most {usual:g}, and "
        f"applies about {applied:.2g} to confident completions of {num_tokens} tokens."
    )
