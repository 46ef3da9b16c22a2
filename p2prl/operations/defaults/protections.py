"""Tell a founder what a setting switches off. Pure."""

from collections.abc import Collection

from p2prl.recipe import Recipe


def lost_recovery(recipe: Recipe, given: Collection[str]) -> str:
    """Return a warning if the `given` keys keep the swarm from undoing a collapse, and otherwise ""."""
    if not recipe.eval.prompts and "eval.prompts" in given and recipe.learner.undoes_collapses:
        return "Without evaluations (eval.prompts), the swarm can neither notice nor undo a collapse."
    return ""
