"""What recipes of earlier releases contain, and today's code no longer knows. Pure.

An outdated recipe was written for other rules of drawing, grading or evaluating. It parses and keeps its id, and its run
can be read and served. It never trains, since its old scores would compete with new ones. `operations/upgrade.py` converts
it.

There will be no further revision. A new default changes what `recipe new` writes, and a repair applies to every run that
trains.
"""

from typing import TYPE_CHECKING, Any

from p2prl.recipe.presets import TOOL_REVISION

if TYPE_CHECKING:
    from p2prl.recipe import Recipe

REVISION = 5
FIRST_WITH_RESIDUALS = 3  # Adapters of earlier revisions were merged by rounding to the nearest value.
RETIRED_KEYS: dict[str, Any] = {"wire": 1, "weights": {"codec": "anchor"}}  # The ids of schemas up to 4 cover them.
# Stored recipes may have these keys, which their ids cover. New ones don't. Each has the reason for a founder who sets it.
UNUSED_KEYS = {
    "learner.max_step_kl": "the automatic rate has replaced it",
    "eval.average": "averaged weights score no better at a suitable rate",
    **dict.fromkeys(
        ("learner.screening", "learner.fill_step", "sampling.by_difficulty", "sampling.hard_group_size"),
        "learner.surplus lets workers search for the groups that have a gradient",
    ),
}
MAX_FILLED = 8  # With `fill_step`, a version had up to this many times `groups_per_step` groups.
RETIRED_OBJECTIVES = {"gepo_regress": "gepo_token"}  # with what replaces each


def without_retired_keys(data: dict[str, Any]) -> dict[str, Any]:
    """Each of these keys only ever had one value, so any other stays, and is refused."""
    return {
        key: value for key, value in data.items() if key not in RETIRED_KEYS or value not in ({}, RETIRED_KEYS[key])
    }


def why_outdated(recipe: Recipe) -> str:
    """Return a clause that follows "since", or "" for a recipe with today's rules."""
    if recipe.revision < REVISION:
        return (
            f"it has revision {recipe.revision}"
            if states_revision(recipe)
            else "it was written by hand or by an early release"
        )
    for member in (*recipe.environment.members, *recipe.eval.sets):
        if member.name.startswith("dataset:") and member.params.get("revision", 1) == 1:
            return "its data has a grader that misjudges answers"
    if recipe.has_tools and recipe.tools.revision < TOOL_REVISION:
        return f"it lacks tools.revision = {TOOL_REVISION}"
    if recipe.objective.name in RETIRED_OBJECTIVES:
        return f"{RETIRED_OBJECTIVES[recipe.objective.name]} has replaced its objective {recipe.objective.name}"
    return ""


def states_revision(recipe: Recipe) -> bool:
    """A recipe without that key was written by hand, or before `recipe new` chose how to train."""
    return "revision" in recipe.model_fields_set


def max_groups(recipe: Recipe) -> int:
    """Return the most groups that one of a run's versions may have."""
    learner = recipe.learner
    return max(learner.max_batch, min(MAX_FILLED * learner.groups_per_step, 1024) if learner.fill_step else 0)


def rounds_to_nearest(recipe: Recipe) -> bool:
    return recipe.revision < FIRST_WITH_RESIDUALS
