"""Let a newly written recipe continue a run that trains in another way, where its founder has left that choice open.

A script writes its second stage as it wrote the first, but the defaults depend on the release and on the other settings. So a
new recipe lists them in a comment, with their values: one that is edited later counts as the founder's choice.

A new recipe that names a rate, and no kind of training, means full training. If the run has an adapter, and that rate
is below `LOW_SHARE` of the adapter's default, it is scaled up with a warning.
"""

import re
from collections.abc import Collection

import tomlkit
from tomlkit import TOMLDocument

from p2prl.core.lineage import incompatibility
from p2prl.operations.defaults.presets import shape_of
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe
from p2prl.recipe.rates import LOW_SHARE, learning_rate, max_step_kl
from p2prl.recipe.sections import NO_BRAKE
from p2prl.runtime.paths import Home

COMMENT = "# These defaults adapt to a run that this recipe continues:"
LABEL = "the edited recipe"
TRAINING = "learner.training"
RATE = "learner.learning_rate"
BRAKE = "learner.max_step_kl"
KIND_KEYS = (TRAINING, "learner.committee", "learner.part_share", "learner.gradient_checkpointing")
ADAPTER_KEYS = ("learner.lora.rank", "learner.lora.alpha", "learner.lora.targets")
EVAL_KEYS = ("eval.prompts", "eval.completions")
KEYS = ("revision", *KIND_KEYS, *ADAPTER_KEYS, RATE, BRAKE, *EVAL_KEYS)


def defaults_comment(document: TOMLDocument, given: Collection[str]) -> str:
    """Return the last line of a new recipe, whose founder has set the `given` keys."""
    if any(key.startswith("learner.lora") for key in given):
        given = {*given, TRAINING}
    written = {TRAINING: "full", **dotted(document.unwrap())}
    if "eval.completions" not in written:
        given = {*given, *EVAL_KEYS}
    return " ".join([COMMENT, *(f"{key}={written[key]}" for key in KEYS if key in written and key not in given)])


def inherit_evaluations(document: TOMLDocument, parent: Recipe) -> None:
    """Keep the scores of one task comparable, although another batch would pay for other evaluations."""
    draft = recipe_of(document, LABEL)
    is_same_task = (draft.environment, draft.reward.hash) == (parent.environment, parent.reward.hash)
    if is_same_task and draft.eval.completions and parent.eval.prompts and _open_keys(document).issuperset(EVAL_KEYS):
        set_values(document, dict(zip(EVAL_KEYS, (parent.eval.prompts, parent.eval.completions), strict=True)))


def inherit_brake(document: TOMLDocument, parent: Recipe) -> None:
    """Keep the run's brake, without which a rate that it has lowered would jump back."""
    if (
        parent.learner.has_brake
        and recipe_of(document, LABEL).learner.max_step_kl == NO_BRAKE
        and BRAKE in _open_keys(document)
    ):
        set_values(document, {BRAKE: parent.learner.max_step_kl})


def inherit_training(home: Home, document: TOMLDocument, parent: Recipe, given: Settings, reporter: Reporter) -> None:
    """Give the document the parent's kind of training, adapter and rounding, as far as they are open, and a rate for them."""
    draft = recipe_of(document, LABEL)
    if draft.model.hash != parent.model.hash or not incompatibility(parent, draft):
        return
    open_keys = _open_keys(document) - given.keys()
    rate = given.get(RATE)
    suits_all_weights = isinstance(rate, int | float) and rate < LOW_SHARE * draft.learner.learning_rate
    if draft.learner.training == "lora" and RATE not in open_keys and not suits_all_weights:
        open_keys.discard(TRAINING)  # A rate that was tuned for an adapter would ruin all weights.
    ours = dotted(draft.model_dump(mode="json"))
    # Revision 2 merges adapters as revision 1 does, and the new recipe may rely on its other rules.
    theirs = {**dotted(parent.model_dump(mode="json")), "revision": max(2, parent.revision)}
    keys = [*KIND_KEYS] if ours[TRAINING] != theirs[TRAINING] else []
    if parent.learner.training == "lora":
        keys += ["revision", "learner.committee", *ADAPTER_KEYS]
    values = {key: theirs[key] for key in keys if key in open_keys and ours[key] != theirs[key]}
    if not values:
        return
    set_values(document, values)
    reporter.note(f"{draft.name} leaves these open, and takes them from {parent.name}: {', '.join(values)}.")
    if draft.model.source.startswith("builtin:"):
        return
    adapted = recipe_of(document, LABEL).model_copy(update={"revision": theirs["revision"]})
    size = shape_of(draft.model.source, home).size
    usual = learning_rate(adapted, size)
    if RATE in open_keys:
        set_values(document, {RATE: usual})
        if BRAKE in open_keys and draft.learner.max_step_kl:
            set_values(document, {BRAKE: max_step_kl(adapted, size)})
    elif values.get(TRAINING) == "lora" and RATE not in given and ours[RATE] < LOW_SHARE * usual:
        _convert_rate(document, adapted, size, reporter)


def _convert_rate(document: TOMLDocument, recipe: Recipe, size: int, reporter: Reporter) -> None:
    """Give the adapter the share of its usual rate that the recipe's rate is of full training's, and at most all of it."""
    given = recipe.learner.learning_rate
    share = min(1.0, given / _rate_for_all_weights(recipe, size))
    rate = float(f"{share * learning_rate(recipe, size):.2g}")
    set_values(document, {RATE: rate})
    reporter.warn(
        f"A learning rate of {given:g} suits full training, but this run trains a LoRA adapter, which gets {rate:g} "
        f"instead. To use your rate as given, also set {TRAINING}=lora."
    )


def _rate_for_all_weights(recipe: Recipe, size: int) -> float:
    learner = recipe.learner.model_copy(update={"training": "full"})
    return learning_rate(recipe.model_copy(update={"learner": learner}), size)


def _listed(document: TOMLDocument) -> str:
    return "".join(re.findall(rf"{COMMENT}([^\r\n]*)", tomlkit.dumps(document)))


def _open_keys(document: TOMLDocument) -> set[str]:
    """Return the keys that the document lacks, or that still have their listed default."""
    written = {"revision": 1, **dotted(document.unwrap())}
    listed = f"{_listed(document)} "
    return {key for key in KEYS if key not in written or f" {key}={written[key]} " in listed}
