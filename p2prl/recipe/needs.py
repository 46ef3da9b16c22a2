"""Find the oldest release that can run a recipe, for its key `needs`. Pure.

With that key, a node of an older release asks its owner to update, instead of failing on a key or value that it doesn't know.
New keys are found by themselves. A new value of an existing key needs a line here.
"""

from collections.abc import Iterator

from pydantic import BaseModel

from p2prl.recipe import Recipe
from p2prl.recipe.released_keys import (
    KEYS_OF_0_3,
    KEYS_OF_0_4,
    KEYS_OF_0_5,
    KEYS_OF_0_6,
    KEYS_OF_0_7,
    KEYS_OF_0_8,
    RELEASED_KEYS,
)
from p2prl.recipe.sections import ALL_LINEAR
from p2prl.records import FORMER_MAX_COMMITTEE
from p2prl.runtime.releases import later_of

OBJECTIVES_OF_0_4 = frozenset({"gepo_regress"})
OBJECTIVES_OF_0_6 = frozenset({"gepo_token"})
OPTIONS_OF_0_8 = {
    "grpo": ("clip_high", "level", "scale"),
    "dr_grpo": ("clip_high", "level", "scale"),
    "dapo": ("level", "scale"),
    "cispo": ("level", "scale"),
    "vespo": ("scale",),
}
LAST_REVISION_OF_0_3 = 2  # of the data reader and the graders
LAST_REVISION_OF_0_5 = 3


def oldest_release(recipe: Recipe) -> str:
    """Return what `needs` should say; "" if 0.2.0, which introduced that key, is enough. It is never lowered."""
    return later_of(recipe.needs, recipe.rules.needs, _release_of_settings(recipe))


def _release_of_settings(recipe: Recipe) -> str:
    keys = set(_written_keys(recipe))
    if keys - RELEASED_KEYS or recipe.learner.committee > FORMER_MAX_COMMITTEE:
        return "0.9.0"
    if keys & KEYS_OF_0_8 or _has_objective_of_0_8(recipe):
        return "0.8.0"
    if keys & KEYS_OF_0_7:
        return "0.7.0"
    has_new_revision = any(revision > LAST_REVISION_OF_0_5 for revision in _revisions(recipe))
    if keys & KEYS_OF_0_6 or has_new_revision or recipe.objective.name in OBJECTIVES_OF_0_6:
        return "0.6.0"
    if keys & KEYS_OF_0_5 or not recipe.learner.checkpoint_every:
        return "0.5.0"
    if keys & KEYS_OF_0_4 or _has_values_of_0_4(recipe):
        return "0.4.0"
    if keys & KEYS_OF_0_3 or _has_values_of_0_3(recipe):
        return "0.3.0"
    return ""


def _has_objective_of_0_8(recipe: Recipe) -> bool:
    name = recipe.objective.name
    return name == "gepo_explore" or not recipe.objective.options.keys().isdisjoint(OPTIONS_OF_0_8.get(name, ()))


def _has_values_of_0_4(recipe: Recipe) -> bool:
    has_new_revision = any(revision > LAST_REVISION_OF_0_3 for revision in _revisions(recipe))
    return has_new_revision or recipe.objective.name in OBJECTIVES_OF_0_4


def _has_values_of_0_3(recipe: Recipe) -> bool:
    shares_local_model = bool(recipe.model.files) and not recipe.model.source.startswith("hf:")
    return (
        shares_local_model
        or bool(_revisions(recipe))
        or recipe.learner.compute == "auto"
        or ALL_LINEAR in recipe.learner.lora.targets
    )


def _revisions(recipe: Recipe) -> list[int]:
    named = [member.params.get("revision") for member in (*recipe.environment.members, *recipe.eval.sets)]
    return [revision for revision in named if isinstance(revision, int)]


def _written_keys(section: BaseModel, prefix: str = "") -> Iterator[str]:
    """Yield the keys of the recipe's text. An older release refuses an unknown key even if it has its default value."""
    for name in section.model_fields_set:
        key = prefix + (type(section).model_fields[name].alias or name)
        value = getattr(section, name)
        yield from _written_keys(value, f"{key}.") if isinstance(value, BaseModel) else [key]
