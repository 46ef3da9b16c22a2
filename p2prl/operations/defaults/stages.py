"""Let a newly written recipe continue a run that trains in another way, where its founder has left that choice open.

A script writes its second stage as it wrote the first, but the defaults depend on the release and on the other settings.
`explanations.py` knows which values of a recipe are defaults. One that is edited later counts as the founder's choice.
"""

from tomlkit import TOMLDocument

from p2prl.core.lineage import incompatibility
from p2prl.operations.defaults.explanations import recall_choices
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.reporter import Reporter
from p2prl.operations.settings import dotted
from p2prl.recipe import Recipe
from p2prl.recipe.rates import HIGHEST_LARGE_RATE
from p2prl.runtime.paths import Home

LABEL = "the edited recipe"
TRAINING = "learner.training"
KIND_KEYS = (TRAINING, "learner.committee", "learner.part_share", "learner.gradient_checkpointing")
ADAPTER_KEYS = ("learner.lora.rank", "learner.lora.alpha", "learner.lora.targets")
EVAL_KEYS = ("eval.prompts", "eval.completions")
KEYS = (*KIND_KEYS, *ADAPTER_KEYS, *EVAL_KEYS)


def inherit_open_values(
    home: Home, document: TOMLDocument, parent: Recipe, given: Settings, reporter: Reporter
) -> None:
    open_keys = _open_keys(home, document) - given.keys()
    _inherit_evaluations(document, parent, open_keys)
    _inherit_training(document, parent, open_keys, given, reporter)


def _inherit_evaluations(document: TOMLDocument, parent: Recipe, open_keys: set[str]) -> None:
    """Keep the scores of one task comparable, although another batch would pay for other evaluations."""
    draft = recipe_of(document, LABEL)
    is_same_task = (draft.environment, draft.reward.hash) == (parent.environment, parent.reward.hash)
    if is_same_task and draft.eval.completions and parent.eval.prompts and open_keys.issuperset(EVAL_KEYS):
        set_values(document, dict(zip(EVAL_KEYS, (parent.eval.prompts, parent.eval.completions), strict=True)))


def _inherit_training(
    document: TOMLDocument, parent: Recipe, open_keys: set[str], given: Settings, reporter: Reporter
) -> None:
    """Give the document the parent's kind of training and adapter, as far as they are open."""
    draft = recipe_of(document, LABEL)
    if draft.model.hash != parent.model.hash or not incompatibility(parent, draft):
        return
    rate = given.get("learner.learning_rate", draft.learner.learning_rate)
    if draft.learner.training == "lora" and isinstance(rate, float) and rate > HIGHEST_LARGE_RATE:
        open_keys.discard(TRAINING)  # A rate that was tuned for an adapter would ruin all weights.
    ours = dotted(draft.model_dump(mode="json"))
    theirs = dotted(parent.model_dump(mode="json"))
    keys = [*KIND_KEYS] if ours[TRAINING] != theirs[TRAINING] else []
    if parent.learner.training == "lora":
        keys += ["learner.committee", *ADAPTER_KEYS]
    values = {key: theirs[key] for key in keys if key in open_keys and ours[key] != theirs[key]}
    if not values:
        return
    set_values(document, values)
    reporter.note(f"{draft.name} leaves these open, and takes them from {parent.name}: {', '.join(values)}.")


def _open_keys(home: Home, document: TOMLDocument) -> set[str]:
    """Return the keys that the document lacks, or that still have the default with which it was written."""
    written = dotted(document.unwrap())
    choices = recall_choices(home, recipe_of(document, LABEL))
    keys = {key for key in KEYS if key not in written or (key in choices and choices[key].source == "default")}
    return keys if keys.issuperset(ADAPTER_KEYS) else keys - {TRAINING}
